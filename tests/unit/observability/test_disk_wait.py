"""A node whose event loop is blocked by a disk says so in its log."""

from pathlib import Path

import pytest

from raftq_cluster.observability.disk_wait import DiskWait


@pytest.mark.parametrize(("states", "lines"), [("DDSDDR", 0), ("SDDDDD", 1), ("DDDSDDD", 2)])
def test_disk_wait_logs_each_long_wait_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, states: str, lines: int
) -> None:
    watch = DiskWait(tmp_path / "stat")
    watch.check()  # as on a system without this file
    for state in states:
        (tmp_path / "stat").write_text(f"7 (a) D b) {state} 1 7 7")
        watch.check()
    assert caplog.text.count("blocked on a disk") == lines
