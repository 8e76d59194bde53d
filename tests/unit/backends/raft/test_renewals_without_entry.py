"""A renewal that changes nothing needs no log entry."""

import pytest
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import RaftNode
from tests.support.virtual.raft_operations import put, take

from raftq_cluster.core import permissions
from raftq_cluster.core.operations import Renew, RequestHeader, Target, with_header

pytestmark = pytest.mark.asyncio


async def test_renew_by_non_holder_gets_immediate_response_without_entry() -> None:
    """Otherwise a client without any task could fill the log."""
    node = await RaftNode(VirtualDisk()).start()
    await node.do(put("a"), put("b"))
    await node.do(take())
    before = node.backend.status().index

    def renew(id_: str, version: int, claimant: str = "worker", key: str = "") -> Renew:
        return Renew(RequestHeader(key, b""), claimant, [Target(id_, version)], 30_000)

    foreign = renew("a", 1, "other", "k")
    grants = (("/other", permissions.CLAIM),)
    guarded = with_header(renew("a", 1, "other"), key="k2", grants=grants)
    told = node.submit(renew("none", 1), foreign, guarded)
    assert [outcome.lost[0].reason for outcome in told.outcomes] == [
        "missing",
        "claimed",
        "missing",
    ]
    assert (told.index, node.backend.status().index) == (before, before)
    held = [await node.do(renew(id_, 1, key=f"mine-{id_}")) for id_ in ("a", "b")]
    (renewed,) = [outcome for told in held for outcome in told.outcomes if outcome.renewed]
    again = await node.do(renew(renewed.renewed[0].id, 1, key=f"mine-{renewed.renewed[0].id}"))
    assert again.outcomes[0].renewed
    await node.backend.stop()
