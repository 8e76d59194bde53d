"""A move grants nothing: on a Raft node, on PostgreSQL, through another shard, and with a policy agent."""

from typing import Final

import pytest
from tests.conformance.permissions.restricted_nodes import (
    Tokens,
    assert_forbidden,
    change,
    entry,
    insert,
)
from tests.support.in_process.services import ask

from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio

ORDER, KYC, OWN = "/shop/order", "/shop/kyc", "/blog/a"
SHOP: Final = ("all:/shop/*",)
PARTNER: Final = ("all:/blog/*", "all:/shop/partner", f"insert:{ORDER}", "insert:order")
RETRY: Final = (
    "read,insert,delete:/shop/*",
    "all:/blog/*",
)  # the manual's, for a member of another team
FORGED: Final = {"value": "FORGED"}


async def test_move_cannot_bring_logs(tokens: Tokens) -> None:
    partner = tokens(*PARTNER)
    for source, destination in [(OWN, ORDER), ("/shop/partner", ORDER), (OWN, "order")]:
        for log in ("appends", "posts"):
            id_ = f"{log}{len(source + destination)}"
            write = {log: [entry(id_) if log == "appends" else {"id": id_, "name": "approved"}]}
            move = change(id_, queue=destination, value={"cents": 999}, force=True)
            await insert(partner, source, id_, kind="workflow")
            await assert_forbidden(partner, move | write, f"change on queue {destination}")
            await ask(partner, "modify", **write)
            await assert_forbidden(partner, move, f"change on queue {destination}")
            await ask(tokens(*PARTNER, f"read,change:{destination}"), "modify", **move)


async def test_move_with_insert_alone_is_a_delete_and_an_insert(tokens: Tokens) -> None:
    """EntroQ's clients move in this way: they always send the value and the error."""
    await insert(tokens(*PARTNER), OWN, "t")
    mover = tokens(f"delete:{OWN}", "insert:/shop/*", f"delete:{ORDER}")
    await ask(mover, "modify", **change("t", queue=ORDER, value={"cents": 1}, err="retried once"))
    job = await ask(tokens(*SHOP), "job", id="t")
    assert (job.queue, job.state) == (ORDER, "waiting")
    await ask(mover, "modify", **change("t", 1, queue="/shop/old/gc=0", value=1, err=""))


async def test_move_cannot_forge_outcome_of_child(tokens: Tokens) -> None:
    shop, retry = tokens(*SHOP), tokens(*RETRY)
    await insert(shop, ORDER, "p")
    await ask(
        shop, "modify", appends=[entry("p")], inserts=[{"queue": KYC, "id": "c", "parent": "p"}]
    )
    for request in (
        change("c", queue=f"{KYC}/gc=0", result=FORGED),
        change("c", queue=f"{KYC}/gc=0"),
        change("c", queue=f"{KYC}/err", err="FORGED"),
        change("c", queue=OWN),
        {"deletes": [{"id": "c", "version": 0, "result": FORGED}]},
    ):
        await assert_forbidden(retry, request, "change")
    await ask(shop, "claim", queues=[KYC], claimant="w")
    as_worker = {"claimant": "w", "deletes": [{"id": "c", "version": 1}]}
    await assert_forbidden(retry, as_worker, "change")
    await ask(shop, "modify", **as_worker)


async def test_move_cannot_take_data_out_of_queue_that_token_may_not_read(tokens: Tokens) -> None:
    await insert(tokens(*SHOP), ORDER, "t")
    move, thief = change("t", queue=OWN), tokens("all:/blog/*", "delete:/shop/*")
    for request in (move, change("t", queue=OWN, job_header={})):  # a new header keeps the value
        await assert_forbidden(thief, request, f"read on queue {ORDER}")
    await ask(tokens("all:/blog/*", "claim,delete:/shop/*"), "modify", **move)


async def test_dead_letter_in_own_queue_gets_no_journal_for_its_origin(tokens: Tokens) -> None:
    """A cancellation or a requeue would take that journal to the origin's workers."""
    retry = tokens(*RETRY)
    await insert(retry, ORDER, "t")
    await ask(retry, "modify", **change("t", queue=OWN, err="E"))
    await assert_forbidden(retry, {"appends": [entry("t")]}, f"change on queue {ORDER}")


async def test_retry_token_requeues_workflow_but_cannot_rewrite_it(tokens: Tokens) -> None:
    shop, retry = tokens(*SHOP), tokens(RETRY[0])
    await insert(shop, ORDER, "t", key="k")
    await ask(shop, "modify", appends=[entry("t")], **change("t", queue=f"{ORDER}/err", err="E"))
    for fields in ({"value": {"cents": 1}}, {"status": {}}, {"cancel": "why"}):
        await assert_forbidden(retry, change("t", 1, queue=ORDER, force=True, **fields), "change")
    assert (await ask(retry, "requeue", ids=["t"])).results[0].outcome == "requeued"


async def test_fork_writes_no_journal_for_another_function(tokens: Tokens) -> None:
    """The node completes an interrupted fork, and that one could be a dead letter of another team."""
    retry = tokens(*RETRY)
    await insert(retry, ORDER, "t")
    await ask(
        retry,
        "modify",
        **change("t", queue=OWN, err="E", value={}, job_header={"fork_of": ["old", 1]}),
    )
    await insert(retry, OWN, "old", value={}, job_header={"successor": "t"})
    start = {"t": 1, "in": [["start", {}, "seed"]]}
    await ask(retry, "modify", appends=[entry("old") | {"value": start}])
    with pytest.raises(Refusal):
        await ask(retry, "fork_workflow", id="old")
    assert (await ask(retry, "logs", id="t")).journal.end == 0


async def test_journal_needs_change_on_its_function_behind_any_suffixes(tokens: Tokens) -> None:
    request = {"inserts": [{"queue": f"{ORDER}/err/err", "id": "t"}], "appends": [entry("t")]}
    await assert_forbidden(tokens(f"all:{ORDER}/*"), request, f"change on queue {ORDER}$")


async def test_retry_token_requeues_finished_job_with_fields_of_workers(tokens: Tokens) -> None:
    await insert(
        tokens(*SHOP),
        f"{KYC}/done/gc=0",
        "t",
        job_header={"runs": [], "progress": 1},
        delay_ms=60_000,
    )
    assert (await ask(tokens(RETRY[0]), "requeue", ids=["t"])).results[0].outcome == "requeued"
