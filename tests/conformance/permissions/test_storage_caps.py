"""A team that repeats large requests, of any verb, stays within its cap and leaves room for another team."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.node import ELSEWHERE, POSTGRES, RAFT, ManualClock, running
from tests.support.samples import bounded

from raftq.wire.formats import decode, encode
from raftq.wire.verbs import SPECS
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal

CAP: Final = 48_000
# A request that exceeds the cap by itself is simply refused, so the worst ones are somewhat smaller.
LARGE: Final = "x" * 30_000
COUNT: Final = 12  # requests; together they exceed the store
LIMITS: Final = Limits(max_stored_bytes=300_000)
FLOW: Final = "/blog/flow"
# These verbs add no data to a prefix. Settings and idempotency keys have shares of their own; see test_storage_quotas.
STORES_NOTHING: Final = {
    "claim", "renew", "forget", "configure", "configure_group", "pause_group",
    "resume_group", "add_member", "remove_member", "ban_member",
    "promote_member", "replace_member", "transfer", "upgrade_cluster", "verify", "move_prefix",
    "fork_workflow", "cancel", "requeue", "delete_tasks", "move_tasks", "delete_schedule",  # they only call ``modify``
    "pause_schedule", "resume_schedule",  # they only set a flag
    "subscribe", "unsubscribe",  # subscriptions are in a prefix of their own, and have a limit
}  # fmt: skip


def held(number: int, **fields: Any) -> dict[str, Any]:
    return {"id": f"flow-{number}", "version": 1, **fields}


def inserting(**fields: Any) -> dict[str, Any]:
    return {"inserts": [{"queue": "/blog/a", **fields}]}


def by_holder(**parts: Any) -> dict[str, Any]:
    return {"claimant": "w", **parts}


def entry(number: int, value: Any) -> dict[str, Any]:
    return {"id": f"flow-{number}", "claims": 1, "position": 1, "value": value}


# Name -> a verb, and its document by the number of the request.
REQUESTS: Final[dict[str, tuple[str, Callable[[int], dict[str, Any]]]]] = {
    "values": ("modify", lambda _: inserting(value=LARGE)),
    "headers": ("modify", lambda _: inserting(headers={"h": LARGE})),
    "empty tasks": ("modify", lambda _: {"inserts": [{"queue": "/blog/a"}] * 75}),
    "docs": ("modify", lambda _: {"doc_inserts": [{"namespace": "/blog/a", "key": "k", "value": LARGE}]}),
    "changed values": ("modify", lambda n: by_holder(changes=[held(n, value=LARGE)])),
    "errors": ("modify", lambda n: by_holder(changes=[held(n, err=LARGE)])),
    "statuses": ("modify", lambda n: by_holder(changes=[held(n, status=LARGE)])),
    "entries": ("modify", lambda n: by_holder(appends=[entry(n, LARGE)])),
    "output": ("modify", lambda n: by_holder(emits=[{"id": f"flow-{n}", "claims": 1, "offset": 0, "chunks": [LARGE]}])),
    "posts": ("modify", lambda n: {"posts": [{"id": f"flow-{n}", "name": "go", "value": LARGE}]}),
    "results": ("modify", lambda n: {"deletes": [{"id": f"child-{n}", "version": 0, "result": {"value": LARGE}}]}),
    "with a claim": ("modify_and_claim",
        lambda _: {"modify": inserting(value=LARGE), "claim": {"queues": ["/blog/b"]}}),
    "workflows": ("start_workflow", lambda _: {"workflow": FLOW, "arguments": {"a": LARGE}}),
    "signals": ("signal_workflow", lambda n: {"id": f"flow-{n}", "name": "go", "value": LARGE}),
    "signals with start": ("signal_workflow",
        lambda n: {"workflow": FLOW, "key": str(n), "name": "go", "value": LARGE, "start": {}}),
    "reruns": ("rerun", lambda _: {"id": "kept"}),
    "schedules": ("set_schedule",
        lambda n: {"queue": "/blog/a", "key": str(n), "schedule": "1h", "arguments": {"a": LARGE[:15_000]}}),
    "triggers": ("trigger_schedule", lambda _: {"queue": "/blog/a", "key": "0"}),
    "locks": ("claim_docs",
        lambda n: {"sets": [{"namespace": "/blog/a", "key": f"{n} {key:250}"} for key in range(45)]}),
    "deletions": ("delete_history", lambda _: {"queue": "/blog/a", "key": "\x01" * 256, "text": "\x01" * 1_024}),
}  # fmt: skip
# Only where a request takes time to commit are several in flight.
CASES: Final = [(RAFT, name, True) for name in REQUESTS] + [
    (store, name, is_pipelined)
    for store in (POSTGRES, ELSEWHERE)
    for name in bounded(["entries"], list(REQUESTS))
    for is_pipelined in (False, True)
] + [("memory", name, False) for name in REQUESTS]  # fmt: skip


async def ask(service: Any, verb: str, fields: dict[str, Any]) -> str:
    document = decode(encode(fields), VERBS[verb].request)
    try:
        await call(service, VERBS[verb], document)
    except Refusal as refusal:
        return refusal.code
    return "ok"


async def hold_workflows(service: Any) -> None:
    """Let the client "w" hold ``COUNT`` workflows, each with one entry and one child."""
    numbers = range(COUNT)
    flows = [{"queue": FLOW, "id": f"flow-{n}"} for n in numbers]
    children = [{"queue": "/blog/job", "id": f"child-{n}", "parent": f"flow-{n}"} for n in numbers]
    first_entries = [entry(n, 0) | {"position": 0} for n in numbers]
    for verb, fields in (
        ("modify", {"inserts": flows}),
        ("claim", by_holder(queues=[FLOW], limit=COUNT)),
        ("modify", by_holder(appends=first_entries, inserts=children)),
    ):
        assert await ask(service, verb, fields) == "ok"


@pytest.mark.asyncio
@pytest.mark.parametrize(("store", "name", "is_pipelined"), CASES, indirect=["store"])
async def test_repeated_requests_stay_within_cap(
    tmp_path: Path, name: str, is_pipelined: bool
) -> None:
    tokens = Tokens(tmp_path, blog=["all:/blog*"], shop=["all:/shop/*"])
    async with running(ManualClock(), limits=LIMITS, tokens=tokens.store) as node:
        node.service.enable_quotas({"blog": Cap(max_stored_bytes=CAP)})
        blog, shop = (node.authenticator.admit(secret_of(it)).service for it in ("blog", "shop"))
        await hold_workflows(blog)
        verb, document = REQUESTS[name]
        if verb == "rerun":
            kept = inserting(
                queue="/blog/a/done/gc=0", id="kept", delay_ms=10**6, value={"a": LARGE[:15_000]}
            )
            assert await ask(blog, "modify", kept) == "ok"
        if verb == "trigger_schedule":
            assert await ask(blog, "set_schedule", REQUESTS["schedules"][1](0)) == "ok"
        calls = [ask(blog, verb, document(number)) for number in range(COUNT)]
        answers = await asyncio.gather(*calls) if is_pipelined else [await one for one in calls]
        assert "ok" in answers
        assert set(answers) <= {"ok", "store_full", "too_busy"}
        assert node.backend.load().logical_bytes <= 2 * CAP
        assert await ask(shop, "modify", {"inserts": [{"queue": "/shop/a"}]}) == "ok"


def test_every_verb_that_writes_is_repeated_under_a_cap() -> None:
    writing = {name for name, spec in SPECS.items() if spec.method != "GET"}
    assert writing - STORES_NOTHING == {verb for verb, _ in REQUESTS.values()}
