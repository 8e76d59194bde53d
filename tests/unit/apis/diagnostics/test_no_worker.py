"""A declared function needs a worker, even if the node has forgotten its last one."""

import json
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.support.in_process.held_backend import HeldBackend
from tests.support.state_machine.task_table import claim, modify, target

from raftq.wire.diagnosis import Problem
from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, UNSERVED_MS
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import JOB
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
DOWNTIME_MS = 30_000


class Node:
    """A service that can restart: it then keeps its tasks, and forgets its workers."""

    def __init__(self) -> None:
        self.backend = HeldBackend()
        self.service = Service(self.backend)

    async def enqueue(self, queue: str, record: dict[str, object] | None) -> None:
        """Insert a task, and declare its function unless ``record`` is None."""
        await self.service.run([modify(inserts=[op.Insert(queue, queue)])])
        if record is not None:
            app, _, name = queue.rpartition("/")
            value = json.dumps(record).encode()
            doc = op.DocInsert(app + FUNCTIONS_SUFFIX, name, "", name, value=value)
            await self.service.run([modify(docs=op.DocParts([doc]))])

    def poll_once(self, queue: str, claimant: str) -> None:
        """Wait for a task of an empty queue, and give up."""
        give_up = self.service.claim(claim(queue, claimant=claimant), 60_000, lambda *_: None)
        give_up()

    async def restart(self) -> None:
        await self.service.stop()
        self.service = Service(self.backend)
        self.backend.clock_ms += DOWNTIME_MS
        await self.service.start()

    async def critical_after(self, elapsed_ms: int) -> list[Problem]:
        self.backend.clock_ms += elapsed_ms
        await self.service.run([op.Tick()])
        _, problems = await find_problems(self.service)
        return [problem for problem in problems if problem.severity == "critical"]


@pytest_asyncio.fixture
async def node() -> AsyncIterator[Node]:
    node = Node()
    await node.service.start()
    yield node
    await node.service.stop()


@pytest.mark.parametrize(
    ("record", "flag"), [({}, ""), ({"kind": "workflow"}, ""), ({"pool": "gpu"}, " --pool gpu")]
)
async def test_no_worker_returns_after_restart_once_workers_could_reconnect(node, record, flag):
    await node.enqueue("/shop/mail", record)
    await node.restart()
    assert await node.critical_after(UNSERVED_MS - 1) == []
    (problem,) = await node.critical_after(1)
    assert (problem.kind, problem.queue) == ("no_worker", "/shop/mail")
    assert problem.do == f"start one: raftq work MODULE{flag}"


async def test_no_worker_counts_time_to_reconnect_from_end_of_outage(node):
    await node.enqueue("/shop/mail", {})
    node.backend.set_outage("there is no leader")
    assert await node.critical_after(DOWNTIME_MS) == []
    node.backend.set_outage("")
    assert await node.critical_after(UNSERVED_MS - 1) == []
    assert len(await node.critical_after(1)) == 1


@pytest.mark.parametrize("record", [None, {"external": True}])
async def test_no_worker_ignores_plain_queues_and_external_jobs(node, record):
    await node.enqueue("/shop/approve", record)
    assert await node.critical_after(2 * UNSERVED_MS) == []


async def test_no_worker_ignores_function_whose_busy_worker_has_reconnected(node):
    await node.enqueue("/shop/mail", {})
    await node.restart()
    node.service.claim(claim("/shop/mail", limit=0), 60_000, lambda _index, _outcomes: None)
    assert await node.critical_after(2 * UNSERVED_MS) == []


async def test_no_worker_ignores_function_until_its_short_polls_stop(node):
    await node.enqueue("/shop/mail", {})
    await node.service.run([modify(inserts=[op.Insert("/shop/mail", id_) for id_ in "abcde"])])
    for _ in range(5):
        _, (claimed,) = await node.service.run([claim("/shop/mail")])
        await node.service.run([modify(deletes=[target(claimed.tasks[0])])])
        assert await node.critical_after(UNSERVED_MS) == []
    assert len(await node.critical_after(2 * UNSERVED_MS)) == 1


async def test_no_worker_is_one_problem_for_each_pool_of_an_app(node):
    for queue in ("/shop/mail", "/shop/bill", "/news/send"):
        await node.enqueue(queue, {})
    await node.enqueue("/shop/embed", {"pool": "gpu"})
    problems = await node.critical_after(2 * UNSERVED_MS)
    assert sorted(problem.tasks for problem in problems) == [1, 1, 2]


@pytest.mark.parametrize(
    ("claimants", "record", "advice"),
    [
        (["w", op.ANONYMOUS], None, "start consumers again, and check their logs; or pause "),
        (["w"], {}, "start workers again, and check their logs"),
        ([op.ANONYMOUS], {}, "start workers again, and check their logs"),
    ],
)
async def test_no_worker_follows_named_consumer_or_declared_function(
    node, claimants, record, advice
):
    for claimant in claimants:
        node.poll_once("/shop/mail", claimant)
    await node.enqueue("/shop/mail", record)
    (problem,) = await node.critical_after(2 * UNSERVED_MS)
    assert problem.kind == "no_worker"
    assert problem.do.startswith(advice)


async def test_late_queue_of_undeclared_jobs_needs_worker_and_not_consumer(node):
    await node.service.run([modify(inserts=[op.Insert("/shop/mail", "t", kind=JOB)])])
    assert await node.critical_after(2 * LATE_MS) == []
    _, (problem,) = await find_problems(node.service)
    assert problem.do == "start a worker for it with raftq work, unless these are external jobs"
