"""A node that removes itself polls the other members, because the leader's reply may never arrive."""

import asyncio
from types import SimpleNamespace

import pytest

from raftq_cluster.backends.member_changes import RemoveMember
from raftq_cluster.backends.raft.engine.rpc import RpcError
from raftq_cluster.backends.raft.log_entries import Member
from raftq_cluster.backends.raft.membership import admin
from raftq_cluster.backends.raft.membership.join_messages import FormedNode, encode
from raftq_cluster.backends.raft.storage.data_dir import NodeIdentity

pytestmark = pytest.mark.asyncio


async def test_self_removal_is_not_reported_done_on_unreadable_response(monkeypatch):
    monkeypatch.setattr(admin, "_REMOVAL_POLL_S", 0)
    answers = asyncio.Semaphore(0)

    async def ask(_peer, _question, timeout_s):
        answers.release()
        return encode(FormedNode(
            cluster_id="c", node_id="n2", data_dir_id="", members=b"?", index=9,
            is_committed=True, first_members=b"?", first_index=0,
        ))  # fmt: skip

    async def request_change(_action, _node_id):
        for _ in range(2):
            await answers.acquire()
        raise RpcError("outcome_unknown", "the leader did not respond")

    node = admin.ClusterAdmin(
        NodeIdentity(cluster_id="c", node_id="n1"),
        SimpleNamespace(members=(Member("n2", "n2:1", voter=True),), config_index=5),
        SimpleNamespace(request_change=request_change),
        SimpleNamespace(ask=ask),
    )
    with pytest.raises(RpcError, match="did not respond"):
        await node.change(RemoveMember("n1"))
