"""The numbers in the report about a failing queue are true."""

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.state_machine.task_table import change, claim, modify

from raftq_cluster.core import operations as op
from raftq_cluster.service.diagnostics.problems import find_problems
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
    assert problem.what == "26 % of the tasks of a fail"
    assert problem.why.endswith("45 other tasks were done since then.")
    await service.stop()
