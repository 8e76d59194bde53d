"""Tasks that take all slots of their workers or of a limit and do not end, and backlogs behind limits."""

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest
import pytest_asyncio
from msgspec import convert, to_builtins
from tests.support.in_process.held_backend import START_MS, HeldBackend
from tests.support.in_process.services import ask
from tests.support.state_machine.task_table import change, claim, configure, modify

from raftq import App
from raftq.jobs.deploys.declarations import record_of
from raftq.wire.documents import ModifyRequest
from raftq.wire.jobs import FUNCTION_HEADER
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, STALLED_MS
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.core import operations as op
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.events.tally import MAX_QUEUES
from raftq_cluster.service.protocol.requests import modify_of
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
HOUR_MS = 3_600_000
STALL = ("workers_stalled", "/pdf")


class Node:
    """A node with one worker, which serves /pdf, /mail and /sms."""

    def __init__(self) -> None:
        self.backend = HeldBackend()
        self.service = Service(self.backend)

    async def put(self, queue: str, *ids: str, **fields: object) -> None:
        inserts = [{"queue": queue, "id": id_, **fields} for id_ in ids]
        request = convert({"inserts": inserts}, ModifyRequest)
        await self.service.run([modify_of(self.service, request)])

    async def hang(self, queue: str, *ids: str, **fields: object) -> None:
        for id_ in ids:
            request = claim("/pdf", "/mail", "/sms", claimant="w", lease_ms=HOUR_MS)
            await self.put(queue, id_, **fields)
            self.service.claim(request, 60_000, lambda _index, _outcomes: None)

    async def problems_after(self, ms: int, *only: str) -> list[tuple[str, str]]:
        self.backend.clock_ms += ms
        return [(it.kind, it.queue) for it in (await find_problems(self.service, only))[1]]


@pytest_asyncio.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr("raftq_cluster.service.service.TEST_WRITE_CACHE_S", -1)
    node = Node()
    await node.service.start()
    yield node
    await node.service.stop()


async def test_stall_precedes_retries_and_backlogs(node: Node) -> None:
    await node.put("/sync", "x", "y", "z")
    _, (claimed,) = await node.service.run([claim("/sync", limit=3)])
    failed = [change(it, arrival=op.DELAY, ms=HOUR_MS, attempt=1, err="no") for it in claimed.tasks]
    await node.service.run([modify(changes=failed)])
    await node.hang("/pdf", "p1", "p2", headers={FUNCTION_HEADER: "shop.render"})
    await node.hang("/sms", "s1")
    await node.put("/mail", "m1", "m2")
    await node.put("/sms", "s2")
    stall, retries = ("workers_stalled", "/pdf"), ("tasks_retrying", "/sync")
    assert await node.problems_after(STALLED_MS - 1) == [retries]
    assert await node.problems_after(1) == [stall, retries]
    assert await node.problems_after(0, "/mail") == [stall]
    problem, _ = (await find_problems(node.service))[1]
    assert (problem.tasks, problem.since) == (3, START_MS)
    assert problem.what == "All worker slots are taken, mostly by /pdf"
    assert problem.why.endswith(
        "/mail and 1 more cannot start. Running longest: p1, p2. The oldest runs shop.render."
    )
    assert problem.do.endswith("raftq get p1")
    assert await node.problems_after(LATE_MS, "/mail") == [stall, ("queue_backlog", "/mail")]


@pytest.mark.parametrize(("queue", "worker"), [("/mail", "another"), ("/sms", "w")])
async def test_stall_ends_with_a_claim(node: Node, queue: str, worker: str) -> None:
    await node.hang("/pdf", "p1")
    await node.put("/mail", "m1")
    assert await node.problems_after(STALLED_MS) == [("workers_stalled", "/pdf")]
    await node.put(queue, "new")
    await node.service.run([claim(queue, claimant=worker, lease_ms=HOUR_MS)])
    assert await node.problems_after(2_000) == []


async def test_stall_is_hidden_from_a_client_that_may_not_read_its_cause(node: Node) -> None:
    await node.hang("/pdf", "p1")
    await node.put("/mail", "m1")
    assert ("workers_stalled", "/pdf") in await node.problems_after(2 * LATE_MS)
    reader = AuthorizedService(node.service, Principal("eve", parse_grants(["read:/mail"])))
    (problem,) = (await find_problems(reader))[1]
    assert (problem.queue, "/pdf" in repr(problem)) == ("/mail", False)


@pytest.mark.parametrize(
    ("settings", "groups", "limit"),
    [
        ({"max_running": 2}, ["", ""], "max_running is 2"),
        ({"order": "strict"}, [""], "order is strict"),
        ({"max_running_per_group": 1}, ["a", "b", "c", "d"], "max_running_per_group is 1"),
        ({}, ["planned"], "plan for that group has max_running 1"),
    ],
)
async def test_stall_names_the_limit_and_its_holders(
    node: Node, settings: Any, groups: list[str], limit: str
) -> None:
    await ask(node.service, "configure", pattern="/pdf", **settings)
    await ask(node.service, "configure_group", queue="/pdf", group="planned", max_running=1)
    for number, group in enumerate(groups):
        await node.hang("/pdf", f"p{number}", group=group)
    for number, group in enumerate(groups):
        await node.put("/pdf", f"waits{number}", group=group)
    assert await node.problems_after(STALLED_MS - 1) == []
    assert await node.problems_after(1, "/pdf") == [STALL]
    assert await node.problems_after(0, "/mail") == []
    (problem,) = (await find_problems(node.service))[1]
    assert (problem.severity, problem.tasks, problem.since) == ("warning", len(groups), START_MS)
    assert (limit in problem.why, "p0" in problem.why, "p3" in problem.why) == (True, True, False)
    await ask(node.service, "configure", pattern="/pdf", paused=True, **settings)
    assert await node.problems_after(0) == []


async def test_stall_of_a_group_needs_waiting_tasks_and_no_pause(node: Node) -> None:
    await node.service.run([configure("/pdf", max_running_per_group=1)])
    await node.hang("/pdf", "p1", group="alone")
    await node.hang("/pdf", "p2", group="paused")
    await node.put("/pdf", "p3", group="paused")
    await ask(node.service, "pause_group", queue="/pdf", group="paused")
    assert await node.problems_after(STALLED_MS) == []


async def test_stall_counts_a_batch_as_one_slot(node: Node) -> None:
    await ask(node.service, "configure", pattern="/pdf", max_running=2, batch_size=2)
    await node.put("/pdf", *"abcdef")
    batch = claim("/pdf", lease_ms=HOUR_MS)._replace(batch_queues=("/pdf",))
    await node.service.run([batch])
    node.backend.clock_ms += STALLED_MS
    await node.service.run([batch])
    assert await node.problems_after(0) == []
    assert await node.problems_after(STALLED_MS) == [STALL]


@pytest.mark.parametrize("max_running", [1, None])
@pytest.mark.parametrize("sign", ["timeout", "progress", "emit"])
async def test_stall_spares_a_long_job(node: Node, max_running: int | None, sign: str) -> None:
    function = App("/shop").job(name="pdf", timeout="5m" if sign == "timeout" else None)(lambda: 1)
    record = {"namespace": "/raftq-functions", "key": "pdf", "value": record_of(function)}
    await ask(node.service, "modify", doc_inserts=[to_builtins(record)])
    await node.service.run([configure("/pdf", max_running=max_running)])
    await node.hang("/pdf", "p1")
    await node.put("/pdf", "p2")
    node.backend.clock_ms += 1_000
    if sign == "progress":
        part = {"id": "p1", "version": 1, "lease_ms": HOUR_MS, "job_header": {"progress": 1}}
        await ask(node.service, "modify", claimant="w", changes=[part])
    elif sign == "emit":
        part = {"id": "p1", "claims": 1, "offset": 0, "chunks": [1]}
        await ask(node.service, "modify", claimant="w", emits=[part])
    assert await node.problems_after(4 * STALLED_MS) == []
    assert STALL in await node.problems_after(2 * STALLED_MS)


async def test_stall_counts_from_a_restore_if_the_claim_precedes_it(node: Node) -> None:
    await node.service.run([configure("/pdf", max_running=1)])
    await node.hang("/pdf", "p1")
    await node.put("/pdf", "p2")
    node.service.events()._feed.restart(node.service.status().index, START_MS)
    assert await node.problems_after(STALLED_MS - 1) == []
    assert await node.problems_after(1) == [STALL]


@pytest.mark.parametrize(
    ("schedule", "overlap", "is_stalled"),
    [("10s", False, True), ("10s", True, False), ("1d", False, False)],
)
async def test_stall_of_a_schedule_needs_a_skipped_run(
    node: Node, schedule: str, overlap: bool, is_stalled: bool
) -> None:
    name = {"queue": "/pdf", "key": "acme"}
    await ask(node.service, "set_schedule", schedule=schedule, overlap=overlap, **name)
    run = await ask(node.service, "trigger_schedule", **name)
    await node.service.run([claim("/pdf", lease_ms=HOUR_MS)])
    assert (STALL in await node.problems_after(STALLED_MS)) == is_stalled
    problems = (await find_problems(node.service, ["/pdf"]))[1]
    assert any(run.id in it.why and "overlap" in it.why for it in problems) == is_stalled
    assert await node.problems_after(0, "/mail") == []
    reader = AuthorizedService(node.service, Principal("eve", parse_grants(["read:/mail"])))
    assert (await find_problems(reader))[1] == []
    await ask(node.service, "pause_schedule", **name)
    assert await node.problems_after(0) == []


async def work(node: Node, minutes: int, arrivals: int, group: str = "") -> list[str]:
    """Every ten seconds, add tasks, finish one and claim the next. Return the reasons of the problems."""
    for _ in range(6 * minutes):
        node.backend.clock_ms += 10_000
        if arrivals:
            await node.put("/pdf", *[node.service.new_id() for _ in range(arrivals)], group=group)
        for task in (await ask(node.service, "tasks", queue="/pdf", claimant="w")).tasks:
            await node.service.run(
                [modify(claimant="w", deletes=[op.Target(task.id, task.version)])]
            )
        await node.service.run([claim("/pdf", claimant="w", lease_ms=HOUR_MS)])
    return [it.why for it in (await find_problems(node.service))[1]]


@pytest.mark.parametrize(
    ("name", "value", "group"),
    [("rate", "6/m", ""), ("rate", "6/m", "acme"), ("max_running", 1, ""), ("order", "strict", "")],
)
async def test_backlog_at_a_limit_is_reported_while_it_grows(
    node: Node, name: str, value: object, group: str
) -> None:
    await ask(node.service, "configure", pattern="/pdf", **{name: value})
    (why,) = await work(node, 7, 5, group)
    assert f"{name} is {value}" in why
    assert await work(node, 1, 0) == []


@pytest.mark.parametrize("limit", [{"rate_per_group": "6/m"}, {"max_running_per_group": 1}])
async def test_backlog_of_a_tenant_that_makes_progress_is_no_problem(
    node: Node, limit: Any
) -> None:
    await ask(node.service, "configure", pattern="/pdf", max_running=9, rate="1/s", **limit)
    assert await work(node, 7, 5, "acme") == []


async def test_backlog_is_reported_if_every_run_snoozes_the_queue(node: Node) -> None:
    await node.put("/pdf", *"abcdefghijklmnopqrstuvwxyz")
    for _ in range(21):
        node.backend.clock_ms += 20_000
        _, (claimed,) = await node.service.run([claim("/pdf", claimant="w")])
        (task,) = claimed.tasks
        part = {"id": task.id, "version": task.version, "delay_ms": 20_000, "snooze": "queue"}
        await ask(node.service, "modify", claimant="w", changes=[part])
    (problem,) = (await find_problems(node.service))[1]
    assert (problem.kind, problem.tasks, "snoozed" in problem.why) == ("no_progress", 26, True)


async def stand_still(node: Node) -> None:
    """Let a plain task wait for a while behind one that is postponed."""
    await ask(node.service, "configure", pattern="/pdf", order="strict")
    await node.put("/pdf", "p1", "p2")
    _, (claimed,) = await node.service.run([claim("/pdf")])
    await node.service.run([modify(changes=[change(*claimed.tasks, arrival=op.DELAY, ms=HOUR_MS)])])
    assert await node.problems_after(2 * LATE_MS) == [("no_progress", "/pdf")]


async def test_outcome_problems_are_hidden_from_a_client_that_may_not_read_them(node: Node) -> None:
    await node.put("/sms", *"abc", expires_ms=3 * LATE_MS, delay_ms=3 * LATE_MS)
    await stand_still(node)
    await node.problems_after(5 * LATE_MS)
    assert await node.problems_after(1_000) == [("no_progress", "/pdf"), ("tasks_expiring", "/sms")]
    for queue in ("/pdf", "/sms"):
        reader = AuthorizedService(node.service, Principal("eve", parse_grants([f"read:{queue}"])))
        assert [it.queue for it in (await find_problems(reader))[1]] == [queue]
    assert await node.problems_after(LATE_MS, "/sms") == []


async def test_no_progress_spares_a_node_that_has_just_replayed_its_log(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    await stand_still(node)
    status = node.service.cluster()
    members = [member._replace(up_ms=LATE_MS - 1) for member in status.members]
    monkeypatch.setattr(Service, "cluster", lambda _: replace(status, members=tuple(members)))
    assert await node.problems_after(0) == []


async def test_no_progress_spares_a_queue_whose_last_end_is_forgotten(node: Node) -> None:
    await stand_still(node)
    await node.put("/pdf", "healthy", group="other")
    await node.service.run([claim("/pdf"), modify(deletes=[op.Target("healthy", 1)])])
    for first in range(0, MAX_QUEUES, 100):
        node.backend.clock_ms += 1_000
        names = [f"q{number}" for number in range(first, first + 100)]
        await node.service.run(
            [modify(inserts=[op.Insert(it, it, op.DELAY, HOUR_MS) for it in names])]
        )
    assert await node.problems_after(1_000) == []
    assert await node.problems_after(LATE_MS) == [("no_progress", "/pdf")]
