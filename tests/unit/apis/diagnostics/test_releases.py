"""A problem says which releases ran the tasks that have failed."""

from unittest.mock import patch

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.state_machine.task_table import change, claim, modify, target

from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.core import operations as op
from raftq_cluster.service.events import window
from raftq_cluster.service.events.reader_scheduler import ReaderScheduler
from raftq_cluster.service.events.view import MAX_SCANS
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


async def run_tasks(service: Service, release: str, count: int, error: str = "") -> None:
    worker = f"vm-1.1.0123abcd+{release}"
    for _ in range(count):
        await service.run([modify(inserts=[op.Insert("a", service.new_id())])])
        _, (claimed,) = await service.run([claim("a", claimant=worker)])
        (row,) = claimed.tasks
        failed = change(row, queue="a/err", arrival=op.DELAY, err=error)
        end = {"changes": [failed]} if error else {"deletes": [target(row)]}
        await service.run([modify(**end, claimant=worker)])


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([("1", 9), ("2", 3, "boom")], "First failures: 3 in release 2."),
        ([("2", 9), ("1", 3, "boom")], "First failures: 3 in release 1."),
        ([("1", 1, "boom"), ("2", 3, "boom")], "First failures: 3 in release 2, 1 in release 1."),
        ([("1", 3, "other"), ("2", 1, "boom")], "First failures: 1 in release 2."),
        ([("", 3, "boom")], ""),
    ],
)
async def test_find_problems_counts_failures_by_release(runs, expected) -> None:
    service = Service(HeldBackend())
    await service.start()
    for run in runs:
        await run_tasks(service, *run)
    _, problems = await find_problems(service)
    await service.stop()
    assert [problem.releases for problem in problems if problem.error == "boom"] == [expected]


async def test_find_problems_limits_event_scans_however_many_errors_there_are(monkeypatch) -> None:
    monkeypatch.setattr(window, "MIN_BATCH", 1)  # so that a few events need many scans
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    errors = ("boom", "bang", "crash", "oops")
    for error in errors:
        backend.clock_ms += 1_000
        await run_tasks(service, "1", 1, error)
    await run_tasks(service, "1", 10)
    wait = ReaderScheduler.wait_for_slot
    with patch.object(ReaderScheduler, "wait_for_slot", autospec=True, side_effect=wait) as slots:
        _, problems = await find_problems(service)
    await service.stop()
    assert slots.call_count <= MAX_SCANS
    releases = {problem.error: problem.releases for problem in problems}
    assert releases == dict.fromkeys(errors, "First failures: 1 in release 1.")
