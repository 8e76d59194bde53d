"""A slow start logs its progress."""

import logging
import math

import pytest
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import RaftNode
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends import start_progress
from raftq_cluster.backends.raft.engine import engine


@pytest.fixture(autouse=True)
def _captured(caplog):
    caplog.set_level(logging.INFO, start_progress.__name__)


def test_start_progress_logs_every_two_seconds_until_the_end_of_the_log(caplog):
    progress = start_progress.StartProgress(iter([0, 1, 2, 3, 4, 6, 8]).__next__)
    for done in (1, 2, 3):
        progress.note_loaded(done, 4)
    progress.note_replayed(5, 9)
    progress.note_replayed(9, 9)
    progress.note_replayed(6)
    assert caplog.messages == [
        "starting: 50 % of the snapshot is loaded",
        "starting: the log is replayed up to entry 5 of 9",
        "starting: the log is replayed up to entry 6",
    ]


@pytest.mark.asyncio
async def test_raft_node_reports_its_snapshot_and_its_replay(caplog, monkeypatch):
    monkeypatch.setattr(start_progress, "INTERVAL_S", math.inf)  # a busy machine starts slowly
    node = await RaftNode(VirtualDisk()).start()
    for number in range(3):
        await node.do(put(f"t{number}"))
    assert "starting" not in caplog.text
    monkeypatch.setattr(start_progress, "INTERVAL_S", 0)
    monkeypatch.setattr(engine, "APPLY_S", -1)  # one entry in each round
    node = await node.restarted()
    await node.backend.stop()
    assert "of the snapshot is loaded" in caplog.text
    assert "the log is replayed" in caplog.text
