"""A worker that several nodes know is listed as running or as ended, never as both."""

import pytest

from raftq_cluster.backends.status import WorkerStatus
from raftq_cluster.service.workers import without_outdated


def status(name: str, at: int, *, has_ended: bool) -> tuple[str, WorkerStatus]:
    return "" if has_ended else "n1", WorkerStatus(name, 1, at, ("/a",), at if has_ended else 0)


@pytest.mark.parametrize(("seen_at", "listed"), [(10, 1), (25, 1), (40, 0)])
def test_latest_report_of_a_process_counts(seen_at: int, listed: int) -> None:
    name = "vm.47.0123abcd"
    reports = [
        status(name, seen_at, has_ended=False),
        *(status(name, at, has_ended=True) for at in (30, 20)),
    ]
    assert without_outdated(reports) == [reports[listed]]


def test_workers_that_may_share_a_name_are_all_listed() -> None:
    reports = [status("ada@vm", 10, has_ended=False), status("ada@vm", 20, has_ended=True)]
    assert without_outdated(reports) == reports
