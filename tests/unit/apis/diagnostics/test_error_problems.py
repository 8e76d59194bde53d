"""The numbers in the report about a failing queue are true."""

import msgspec
import pytest
from tests.support.in_process.held_backend import START_MS, HeldBackend
from tests.support.state_machine.task_table import change, claim, modify

from raftq.wire.diagnosis import Problem
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import DONE, RETRIED, Event
from raftq_cluster.service.events.failure_runs import WINDOW_MS
from raftq_cluster.service.events.rates import WorkRates
from raftq_cluster.service.events.trends import FailingQueue, failing_queues
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


async def test_problems_count_failed_and_done_tasks_since_first_failure() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()

    async def attempt(**fields: object) -> None:
        await service.run([modify(inserts=[op.Insert("a", service.new_id())])])
        _, (claimed,) = await service.run([claim("a")])
        await service.run([modify(changes=[change(claimed.tasks[0], arrival=op.DELAY, **fields)])])

    for _minute in range(15):
        await attempt(queue="a/err", err="gave up")
        for _ in range(3):
            await attempt(queue="done")
        backend.clock_ms += 60_000
    await attempt(attempt=1, err="boom", ms=60_000)
    backend.clock_ms += 1_000
    (problem,) = [
        problem for problem in (await find_problems(service))[1] if problem.kind == "tasks_retrying"
    ]
    assert problem.what == "16 of 61 tasks in a are failing"
    assert problem.why.endswith("Succeeded since the first failure: 45.")
    await service.stop()


def failing_after_each(seconds: list[list[int]]) -> list[list[FailingQueue]]:
    """Count the events of each second in the queue a, and list the failing queues after it."""
    rates, found = WorkRates(), []
    for number, kinds in enumerate(seconds):
        at = START_MS + number * 1_000
        rates.add(at, [Event(kind, "a", "t", 1, "w") for kind in kinds], (number, 0))
        rates.end_second(at + 1_000, (number, 0))
        found.append(failing_queues(rates, at + 1_000))
    return found


async def test_failing_queues_keep_start_and_share_while_retries_come_in_bursts() -> None:
    found = failing_after_each([[]] + [[DONE, DONE, RETRIED], [RETRIED] * 3] * 30)
    assert all(found[15:])
    assert {queue.since for queues in found for queue in queues} == {START_MS + 1_000}
    assert [queue.done for (queue,) in found[-4:]] == [58, 58, 60, 60]


async def test_failing_queues_date_outage_from_its_start_despite_earlier_rare_failures() -> None:
    normal = [[RETRIED], *[[DONE] * 4] * 5] * 10
    found = failing_after_each([*normal, [RETRIED] * 3])
    assert found == [[]] * 60 + [[FailingQueue("a", START_MS + 60_000, done=0, dead_lettered=0)]]


async def test_failing_queues_report_all_tasks_after_five_minutes_without_success() -> None:
    found = failing_after_each([[RETRIED, DONE]] + [[RETRIED]] * (WINDOW_MS // 1_000))
    assert [queue.done for (queue,) in found[-2:]] == [1, 0]


async def test_problem_always_has_severity_on_the_wire() -> None:
    problem = Problem(kind="node_lost", what="", why="", do="")
    assert msgspec.json.decode(msgspec.json.encode(problem))["severity"] == "warning"
