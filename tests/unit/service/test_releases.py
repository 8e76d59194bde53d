"""The events show since which release tasks fail, even on a node without a list of workers."""

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.state_machine.task_table import change, claim, modify, target

from raftq_cluster.core import operations as op
from raftq_cluster.service.diagnostics.problems import find_problems
from raftq_cluster.service.events.rates import QueueHistory
from raftq_cluster.service.events.releases import MAX_IDLE_MS, MAX_PERIODS
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio

MINUTE_MS = 60_000
MIN_BLAMED_TASKS = 3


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
    ("runs", "blamed"),
    [
        ([("1", 0), ("2", 5_000, "fails")], "2"),
        ([("1", 0), ("2", 5_000, "fails"), ("1", 5_000)], "2"),  # a roll-back
        ([("1", 0), ("2", 5_000), ("1", 5_000), ("1", MINUTE_MS, "fails")], ""),
        # Release 1 returns after a pause. Going back to 2 would undo the rollback.
        ([("1", 0), *[("2", MINUTE_MS)] * 3, ("1", 5_000, "fails")], ""),
        ([("1", 0), ("2", 5_000), *[("1", MINUTE_MS)] * 3, ("2", 5_000, "fails")], "2"),
        ([("1", 0), *[("2", MINUTE_MS)] * 3, ("2", MINUTE_MS, "fails")], ""),
        ([("1", 0), ("2", 2 * MAX_IDLE_MS, "fails")], ""),  # much else has changed, too
        ([("2", 0, "fails")], ""),
    ],
)
async def test_problems_blame_release_if_errors_began_at_its_rollout(runs, blamed) -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    for release, after_ms, *fails in runs:
        backend.clock_ms += after_ms
        await run_tasks(service, release, MIN_BLAMED_TASKS, "boom" if fails else "")
    backend.clock_ms += 1_000
    assert service.workers() == []
    (problem,) = (await find_problems(service))[1]
    assert problem.before == (
        blamed and f"The failures began right after release {blamed} was deployed."
    )
    assert ("roll back to release 1;" in problem.do) == bool(blamed)
    await service.stop()


@pytest.mark.parametrize(
    ("old_fails", "advice"), [(False, ", or roll back to release 1"), (True, "")]
)
async def test_problems_blame_release_only_if_earlier_one_did_better(old_fails, advice) -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    for number, release in enumerate("111222"):
        worker = f"vm-1.{release}.0123abcd+{release}"
        await service.run([modify(inserts=[op.Insert("a", f"t{number}")])])
        _, (claimed,) = await service.run([claim("a", claimant=worker)])
        if release == "2":
            fields = {"queue": "a/err", "err": "new"}
        else:
            fields = {"attempt": 1, "err": "old"} if old_fails else {"queue": "done"}
        ended = change(claimed.tasks[0], arrival=op.DELAY, ms=MINUTE_MS, **fields)
        await service.run([modify(changes=[ended], claimant=worker)])
        backend.clock_ms += 2_000
    (problem,) = [it for it in (await find_problems(service))[1] if it.error == "new"]
    assert problem.do.partition(";")[0] == f"fix the cause{advice}"
    await service.stop()


@pytest.mark.parametrize(
    ("before", "after", "is_blamed"),
    [
        ([("1", 9)], [("2", 9), ("2", 3, "boom")], True),
        ([("1", 9)], [("2", 9), ("2", 1, "boom")], False),  # one bad input
        ([("1", 9)], [("2", 9), ("1", 3, "boom")], False),  # the old release has run them
        ([("1", 9)], [("2", 3, "boom"), ("1", 3, "boom")], False),  # it fails there, too
        (
            [("1", 40), ("1", 3, "other")],
            [("2", 40), ("2", 3, "boom")],
            False,
        ),  # as often as before
    ],
)
async def test_problems_blame_release_only_if_it_ran_the_tasks_and_failures_rose(
    before, after, is_blamed
) -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    for runs in (before, after):
        for run in runs:
            await run_tasks(service, *run)
        backend.clock_ms += MINUTE_MS
    (problem,) = [it for it in (await find_problems(service))[1] if it.error == "boom"]
    assert (problem.before != "", "roll back" in problem.do) == (is_blamed, is_blamed)
    await service.stop()


@pytest.mark.parametrize(("releases", "is_blamed"), [("12", False), ("121", True), ("1", True)])
async def test_problems_do_not_take_restart_for_deploy(releases: str, is_blamed: bool) -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    for release in releases:
        await run_tasks(service, release, 9)
        backend.clock_ms += MINUTE_MS
    backend.clock_ms += 12 * MINUTE_MS
    await find_problems(service)
    service.claim(claim("a", claimant="vm-1.2.0123abcd+2"), MINUTE_MS, lambda *_: None)
    await service.run([modify(inserts=[op.Insert("a", "held")])])
    await run_tasks(service, "2", MIN_BLAMED_TASKS, "boom")
    backend.clock_ms += 1_000
    (problem,) = [it for it in (await find_problems(service))[1] if it.error == "boom"]
    await service.stop()
    assert (problem.before != "", "roll back" in problem.do) == (is_blamed, is_blamed)


async def test_queue_history_keeps_steady_release_among_many_short_ones() -> None:
    steady = "vm-1.1.0123abcd+steady"
    history = QueueHistory(0)
    for number in range(MAX_PERIODS + 2):
        history.add(number * 1_000, [0, 2, 0, 0, 0], [steady, f"vm-2.1.0123abcd+{number}"])
    assert [period.is_change for period in history.periods if period.worker == steady] == [False]
