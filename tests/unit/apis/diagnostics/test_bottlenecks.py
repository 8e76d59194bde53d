"""Why a queue or a shared limit is not faster, and what ``raftq get`` and ``raftq check`` say about the same causes."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from tests.support.in_process.held_backend import HeldBackend
from tests.support.in_process.services import ask
from tests.support.state_machine.task_table import change, claim, configure, modify, target

from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, POLLING_MS, UNSERVED_MS
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import with_fields
from raftq_cluster.core.queries import Tasks
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
HOUR_MS = 3_600_000


class Node:
    """A node with 50 tasks of the group acme in each of /m/a and /m/b."""

    def __init__(self) -> None:
        self.backend = HeldBackend()
        self.service = Service(self.backend)

    async def poll(self, *queues: str, slots: int) -> list[Any]:
        """Claim as a worker with this many free slots does."""
        request = claim(*queues, claimant="w", limit=slots, lease_ms=HOUR_MS)
        return list((await self.service.wait_claim(request, 1_000))[1].tasks)

    async def share(self, **settings: Any) -> None:
        members = [configure(name, uses="/m/api") for name in ("/m/a", "/m/b")]
        await self.service.run([configure("/m/api", shared=True, **settings), *members])

    async def reason(self, queue: str) -> Any:
        (row,) = (await self.service.read(Tasks(queue, "", (), 1, True, "ready"))).value
        return await ask(self.service, "reason", id=row.id)

    def reader_of(self, name: str) -> AuthorizedService:
        return AuthorizedService(self.service, Principal("team", parse_grants([f"read:{name}"])))

    async def snooze(self, ms: int, scope: str = "limit") -> None:
        (task,) = await self.poll("/m/a", slots=1)
        options = op.ChangeOptions(snooze=scope, snooze_reason="HTTP 503")
        await self.service.run(
            [modify(claimant="w", changes=[change(task, arrival=op.DELAY, ms=ms, options=options)])]
        )

    async def problems_after(self, ms: int) -> list[Any]:
        self.backend.clock_ms += ms
        return (await find_problems(self.service))[1]


@pytest_asyncio.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr("raftq_cluster.service.service.TEST_WRITE_CACHE_S", -1)
    node = Node()
    await node.service.start()
    inserts = [op.Insert(f"/m/{q}", f"{q}{n}", group="acme") for q in "ab" for n in range(50)]
    await node.service.run([modify(inserts=inserts)])
    yield node
    await node.service.stop()


async def test_bottlenecks_say_who_follows_the_retry_policy_of_a_queue(node: Node) -> None:
    await node.service.run([configure("/m/a*", attempts=5)])
    first, second = (await ask(node.service, "bottlenecks", exact=["/m/a", "/m/b"])).bottlenecks
    assert first.retries.startswith("attempts 5 and backoff 1s")
    assert first.retries.endswith("Python and TypeScript workers keep their own policies")
    assert second.retries == ""


async def test_bottlenecks_name_the_holds_of_a_queue_and_its_limit(node: Node) -> None:
    async def holds() -> list[dict[str, str]]:
        reply = await ask(node.service, "bottlenecks", exact=["/m/a", "/m/api", "/m/empty"])
        return [row.holds for row in reply.bottlenecks]

    await node.share()
    await node.service.run([configure("/m/empty", uses="/m/api")])
    await node.snooze(1_000, "queue")
    assert await holds() == [{"/m/a": "snoozed"}, {}, {}]
    node.backend.clock_ms += 2_000
    await node.snooze(HOUR_MS)
    assert (await holds())[:2] == [{"/m/api": "snoozed"}] * 2
    await node.service.run([configure("/m/*", paused=True)])
    assert (await holds())[:2] == [{"/m/a": "paused", "/m/api": "snoozed"}, {"/m/api": "snoozed"}]
    await node.share(paused=True)
    assert (await holds())[1:] == [{"/m/api": "paused"}, {"/m/api": "paused", "/m/empty": "paused"}]


async def test_bottlenecks_name_no_hold_of_another_member_of_the_limit(node: Node) -> None:
    await node.share()
    await node.service.run([configure("/m/a", uses="/m/api", paused=True)])
    reply = await ask(node.reader_of("/m/b"), "bottlenecks", exact=["/m/a", "/m/b", "/m/api"])
    assert [row.holds for row in reply.bottlenecks if row.holds] == []


async def test_bottlenecks_give_the_order_of_an_empty_queue(node: Node) -> None:
    await node.service.run([configure("/m/c", order="fifo")])
    reply = await ask(node.service, "bottlenecks", exact=["/m/a", "/m/c", "/m/d"])
    assert [each.order for each in reply.bottlenecks] == ["random", "fifo", "random"]


async def test_reason_does_not_advise_more_slots_to_worker_between_two_claims(node: Node) -> None:
    await node.service.run([configure("/m/a", rate="20/s", burst=1)])
    assert len(await node.poll("/m/a", slots=32)) == 1
    node.backend.clock_ms += 200  # the next token is due, and the next claim is on its way
    reason = await node.reason("/m/a")
    assert "--concurrency" not in reason.do
    assert "more consumers" not in reason.do
    assert (reason.code, "--burst" in reason.do) == ("free_slots", True)


async def test_reason_advises_more_slots_to_worker_whose_claim_was_filled(node: Node) -> None:
    await node.poll("/m/a", slots=32)
    assert (await node.reason("/m/a")).do == "start more consumers"


async def code_of_limit(node: Node) -> str:
    (row,) = (await ask(node.service, "bottlenecks")).bottlenecks
    assert row.code == (await node.reason("/m/a")).code
    return str(row.code)


async def test_bottlenecks_report_no_worker_after_a_stop_between_two_claims(node: Node) -> None:
    await node.share(max_running=5)
    (task,) = await node.poll("/m/a", "/m/b", slots=1)
    await node.service.run([modify(claimant="w", deletes=[target(task)])])
    node.backend.clock_ms += POLLING_MS
    assert await code_of_limit(node) == "no_worker"


async def test_bottlenecks_count_a_silent_worker_that_holds_a_task(node: Node) -> None:
    await node.share(max_running=5)
    await node.poll("/m/a", "/m/b", slots=1)
    node.backend.clock_ms += POLLING_MS
    assert await code_of_limit(node) == "busy"


async def test_bottlenecks_report_no_worker_while_the_last_one_drains(node: Node) -> None:
    await node.share(max_running=5)
    await node.poll("/m/a", slots=1)
    await node.poll("/m/b", slots=1)
    stop = node.service.claim(claim("/m/a", "/m/b", claimant="w", limit=0), 1_000, lambda *_: None)
    assert await code_of_limit(node) == "busy"
    stop()
    assert await code_of_limit(node) == "no_worker"


@pytest.mark.parametrize(
    ("settings", "end"),
    [
        ({"max_running": 1}, "has reached its max_running of 1"),
        ({"rate": "1/h"}, "has reached its rate of 1/h"),
        (
            {"max_running_per_group": 1},
            "has reached its max_running_per_group of 1 for the group acme",
        ),
        ({"rate_per_group": "1/h"}, "has reached its rate_per_group of 1/h for the group acme"),
    ],
)
async def test_reason_names_setting_of_shared_limit_and_check_is_quiet(
    node: Node, settings: Any, end: str
) -> None:
    await node.share(**settings)
    await node.poll("/m/a", slots=9)
    reason = await node.reason("/m/b")
    assert (reason.code, reason.text) == (*settings, f"the shared limit /m/api {end}")
    assert "/m/b" not in [problem.queue for problem in await node.problems_after(2 * LATE_MS)]


async def test_reason_hides_snooze_reason_from_token_that_may_not_read_the_limit(
    node: Node,
) -> None:
    await node.share()
    await node.snooze(60_000, "limit_group")
    text = "the group acme of the shared limit /m/api is snoozed for another 1m00s"
    assert (await node.reason("/m/b")).text == f"{text} (HTTP 503)"
    assert (await ask(node.reader_of("/m/b"), "reason", id="b0")).text == text


async def test_problems_report_pause_once_for_the_limit(node: Node) -> None:
    await node.share(paused=True)
    assert await node.problems_after(LATE_MS - 2_000) == []
    (problem,) = await node.problems_after(LATE_MS)
    assert (problem.kind, problem.queue, problem.tasks) == ("queue_paused", "/m/api", 100)
    assert problem.do == "raftq queues resume /m/api"


async def test_problems_report_long_snooze_once_for_the_limit(node: Node) -> None:
    await node.share()
    await node.snooze(HOUR_MS)
    (problem,) = await node.problems_after(2 * LATE_MS)
    assert (problem.kind, problem.queue) == ("no_progress", "/m/api")
    assert problem.why.endswith("(HTTP 503).")


async def test_problems_report_hung_tasks_once_for_the_limit(node: Node) -> None:
    await node.share(max_running=1)
    (task,) = await node.poll("/m/a", slots=9)
    assert await node.problems_after(30_000) == []
    (problem,) = await node.problems_after(2 * LATE_MS)
    assert (problem.kind, problem.queue, task.id in problem.why) == (
        "workers_stalled",
        "/m/api",
        True,
    )


async def test_bottlenecks_name_rate_that_is_achieved_even_while_a_token_is_due(node: Node) -> None:
    await node.share(rate="2/s")
    for _ in range(24):
        await node.poll("/m/a", "/m/b", slots=1)
        node.backend.clock_ms += 500
    rows = (await ask(node.service, "bottlenecks", exact=["/m/api", "/m/a"])).bottlenecks
    assert [row.code for row in rows] == ["rate", "rate"]
    assert (rows[1].started_per_s, rows[1].running) == (2, 24)
    assert (rows[0].uses, rows[1].members) == ("/m/api", ["/m/a", "/m/b"])


@pytest.mark.parametrize(
    ("settings", "slots", "code"),
    [
        ({"paused": True}, 0, "paused"),
        ({}, 0, "no_worker"),
        ({}, 4, "busy"),
        ({}, 50, "idle"),
        ({"max_running": 2}, 4, "max_running"),
        ({"max_running_per_group": 2}, 4, "max_running_per_group"),
        ({"rate": "1/h"}, 4, "rate"),
    ],
)
@pytest.mark.parametrize("name", ["/m/api", "/m/a"])
async def test_bottlenecks_name_what_binds(
    node: Node, name: str, settings: Any, slots: int, code: str
) -> None:
    await node.service.run([configure("/m/api", shared=True), configure("/m/a", uses="/m/api")])
    own = {"uses": "/m/api"} if name == "/m/a" else {"shared": True}
    await node.service.run([configure(name, **own, **settings)])
    if slots:
        await node.poll("/m/a", slots=slots)
    (row,) = (await ask(node.service, "bottlenecks", exact=[name])).bottlenecks
    assert row.code == code


async def test_bottlenecks_name_only_what_the_token_may_read(node: Node) -> None:
    await node.share()
    (row,) = (await ask(node.reader_of("/m/api"), "bottlenecks")).bottlenecks
    assert (row.ready, row.members, row.code) == (100, [], "hidden")
    assert (await ask(node.reader_of("/m/a"), "bottlenecks")).bottlenecks == []


async def test_started_per_s_leaves_out_the_time_before_a_snapshot(node: Node) -> None:
    node.backend.clock_ms += 60_000 - node.backend.clock_ms % 1_000
    node.service.shared.feed.restarted_at = node.backend.clock_ms
    statistics = node.service.events().statistics()
    assert statistics.started_per_s(["/m/a"]) is None
    await node.poll("/m/a", slots=6)
    node.backend.clock_ms += 2_000
    assert statistics.started_per_s(["/m/a"]) == 3


async def test_snooze_of_a_limit_names_its_job_to_readers_of_that_job(node: Node) -> None:
    await node.share()
    await node.snooze(60_000)
    reason = await ask(node.reader_of("/m/a"), "reason", id="a49")
    assert f"/m/api is snoozed by the job {reason.task} of the group acme for" in reason.text
    (row,) = (await ask(node.reader_of("/m/api"), "bottlenecks")).bottlenecks
    assert row.text == "the shared limit /m/api is snoozed for another 1m00s (HTTP 503)"


async def overdraw(node: Node, cost: int = 9_000, **rates: str) -> None:
    """Let the job long of the group globex in /m/c overdraw the budget /m/tokens of the limit /m/api."""
    await node.service.run([configure("/m/tokens", shared=True, unit="tokens", **rates)])
    await node.service.run([configure("/m/api", shared=True, budgets="/m/tokens")])
    optional = with_fields((), cost=f"tokens={cost}")
    inserts = [op.Insert("/m/c", "long", group="globex", optional=optional)]
    await node.service.run([configure("/m/c", uses="/m/api"), modify(inserts=inserts)])
    await node.poll("/m/c", slots=1)
    if cost:
        await node.share(budgets="/m/tokens")


async def test_bottlenecks_show_the_use_of_a_budget_and_its_debtor(node: Node) -> None:
    await overdraw(node, rate="6000/m", rate_per_group="60000/m")
    limit, budget = (await ask(node.service, "bottlenecks")).bottlenecks
    assert (limit.budgets, limit.budget, limit.text) == (["/m/tokens"], None, budget.text)
    assert (budget.members, budget.ready, budget.budget.available) == (["/m/api"], 100, -6_000)
    assert budget.budget.text == (
        "6,000 tokens/m: 6,000 owed, which is repaid in 1m00s; 60,000 tokens/m for each group"
    )
    assert budget.text == (
        "the budget /m/tokens is overdrawn by 6,000 tokens (its rate is 6000/m), mainly because of"
        " the job long of the group globex; the next claim is allowed in 1m00s"
    )


async def test_bottlenecks_do_not_take_starts_for_the_use_of_a_budget(node: Node) -> None:
    await overdraw(node, 0, rate="1/s")
    optional = with_fields((), cost="tokens=0")
    inserts = [op.Insert("/m/c", f"c{n}", optional=optional) for n in range(30)]
    await node.service.run([modify(inserts=inserts)])
    for _ in range(24):
        await node.poll("/m/c", slots=1)
        node.backend.clock_ms += 500
    (row,) = (await ask(node.service, "bottlenecks", exact=["/m/tokens"])).bottlenecks
    assert (row.started_per_s, row.code) == (2, "busy")


async def test_debt_shows_each_token_only_what_it_may_read(node: Node) -> None:
    await overdraw(node, rate="6000/m")
    (row,) = (await ask(node.reader_of("/m/tokens"), "bottlenecks")).bottlenecks
    assert (row.members, "6,000 tokens" in row.text, "job" in row.text) == ([], True, False)
    plain = "a budget of the shared limit is overdrawn; the next claim is allowed in 1m00s"
    (row,) = (await ask(node.reader_of("/m/api"), "bottlenecks")).bottlenecks
    reason = await ask(node.reader_of("/m/b"), "reason", id="b0")
    assert (row.text, reason.text, reason.task) == (plain, plain, "")


@pytest.mark.parametrize("rate", ["rate", "rate_per_group"])
async def test_diagnostics_name_no_budget_that_the_token_may_not_read(
    node: Node, rate: str
) -> None:
    await overdraw(node, **{rate: "600/h"})
    await node.service.run([modify(inserts=[op.Insert("/m/c", "next", group="globex")])])
    await node.problems_after(2 * LATE_MS)
    reader = node.reader_of("/m/c")
    for verb, fields in [
        ("reason", {"id": "next"}),
        ("groups", {"queue": "/m/c"}),
        ("bottlenecks", {"exact": ["/m/c"]}),
        ("problems", {}),
    ]:
        assert "/m/tokens" not in repr(await ask(reader, verb, **fields))
    assert "a budget" in (await ask(reader, "reason", id="next")).text


async def test_problems_report_a_hidden_budget_for_its_limit(node: Node) -> None:
    await overdraw(node, rate="600/h")
    await node.problems_after(2 * LATE_MS)
    _, problems = await find_problems(node.reader_of("/m/a"))
    assert [(row.kind, row.queue) for row in problems] == [("no_progress", "/m/api")]
    assert "/m/tokens" not in repr(problems)


async def test_reason_names_the_longer_debt_of_the_group(node: Node) -> None:
    await overdraw(node, rate="6000/m", rate_per_group="600/m")
    await node.service.run([modify(inserts=[op.Insert("/m/c", "next", group="globex")])])
    reason = await node.reason("/m/c")
    assert reason.text.startswith("the group globex has overdrawn the budget /m/tokens by 8,700")
    assert "--group globex --rate NUMBER/m" in reason.do
    (row,) = (await ask(node.service, "bottlenecks", exact=["/m/c"])).bottlenecks
    assert row.code == "rate"  # the whole queue waits for the debt of all groups


@pytest.mark.parametrize(("rate", "is_reported"), [("6000/m", False), ("600/h", True)])
async def test_problems_report_a_long_debt_once_for_the_budget(
    node: Node, rate: str, is_reported: bool
) -> None:
    await overdraw(node, rate=rate)
    problems = [row for row in await node.problems_after(2 * LATE_MS) if "budget" in row.why]
    assert [(row.kind, row.queue) for row in problems] == [
        ("no_progress", "/m/tokens")
    ] * is_reported


@pytest.mark.parametrize(("rate", "is_reported"), [("6000/m", False), ("600/h", True)])
async def test_problems_note_a_long_debt_before_it_has_lasted_long(
    node: Node, rate: str, is_reported: bool
) -> None:
    await overdraw(node, rate=rate)
    problems = [row for row in await node.problems_after(UNSERVED_MS + 1) if "budget" in row.why]
    assert [(row.kind, row.severity, row.queue) for row in problems] == [
        ("budget_overdrawn", "note", "/m/tokens")
    ] * is_reported
    assert all(row.why.startswith("Tasks wait") for row in problems)  # not those of every limit
    assert "/m/tokens" not in repr(await find_problems(node.reader_of("/m/a")))


async def test_problems_report_plans_of_a_limit_that_nothing_uses(node: Node) -> None:
    await node.share()
    plans = [
        op.ConfigureGroup(None, name, "acme", ["rate"], rate="1/s") for name in ("/m/api", "/m/old")
    ]
    await node.service.run([configure("/m/old", shared=True), *plans])
    (problem,) = await node.problems_after(0)
    assert problem.what == "The shared limit /m/old has plans, but no queue uses it"
    assert (await find_problems(node.service, ["/m/a"]))[1] == []
    assert (await find_problems(node.reader_of("/m/a")))[1] == []
