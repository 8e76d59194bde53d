"""Opening the files of a node."""

import asyncio

import pytest
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import DIRECTORY, run_soon

from raftq_cluster.backends.raft.membership.peer_handler import PeerHandler
from raftq_cluster.backends.raft.node import files as node_files
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.storage.store import Store


@pytest.mark.asyncio
async def test_open_cancelled_during_load_closes_store(monkeypatch):
    closed = []
    monkeypatch.setattr(Store, "close", lambda _store: closed.append(True))
    monkeypatch.setattr(node_files, "check_plan", lambda *_, **__: opening.cancel())
    env = NodeEnvironment(files=VirtualDisk(), in_thread=run_soon)
    opening = asyncio.ensure_future(node_files.open_files(DIRECTORY, "n1", env, PeerHandler(1)))
    await asyncio.wait([opening])
    assert opening.cancelled()
    assert len(closed) == 1
