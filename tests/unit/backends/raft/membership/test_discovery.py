"""How a node without a leader discovers membership changes."""

import pytest

from raftq_cluster.backends.raft.log_entries import Member, Members, encode_members
from raftq_cluster.backends.raft.membership.discovery import LEADERLESS_S, PeerDiscovery
from raftq_cluster.backends.raft.membership.join_messages import FormedNode, encode
from raftq_cluster.backends.raft.membership.plans import JoinCluster, Plan, Standalone
from raftq_cluster.backends.raft.storage.data_dir import NodeIdentity
from raftq_cluster.backends.raft.transport.api import PeerRequestError

pytestmark = pytest.mark.asyncio


def members(*ids: str) -> Members:
    return tuple(Member(id_, f"{id_}:1", voter=True, data_dir_id=id_[1] * 16) for id_ in ids)


class Asking:
    """A node ``n1`` whose log has the list of entry 5; ``lists`` is what others say, by address."""

    def __init__(self, plan: Plan | None = None) -> None:
        identity = NodeIdentity(cluster_id="c", node_id="n1", data_dir_id="1" * 16)
        self.lists: dict[str, tuple[Members, int, bool]] = {}
        self.failed: list[str] = []
        self.searching = PeerDiscovery(
            identity, plan or Standalone(), self._ask, self.failed.append, lambda: None
        )

    async def _ask(self, address: str, _question: bytes, _timeout_s: float) -> bytes:
        if address not in self.lists:
            raise PeerRequestError("it is away")
        listed, entry, is_committed = self.lists[address]
        return encode(FormedNode(
            cluster_id="c", node_id=address[:2], data_dir_id="", members=encode_members(listed), index=entry,
            is_committed=is_committed, first_members=encode_members(listed), first_index=0,
        ))  # fmt: skip

    async def search(self, *, finds_leader: bool = False) -> None:
        for _ in range(LEADERLESS_S):
            self.searching.tick(members("n1", "n2", "n3"), 5, is_leaderless=True)
        task = self.searching._task
        assert task is not None
        self.searching.tick(members("n1", "n2", "n3"), 5, is_leaderless=not finds_leader)
        await task


def ids(listed: Members) -> list[str]:
    return sorted(member.id for member in listed)


async def test_discovery_prefers_newest_committed_list() -> None:
    node = Asking()
    node.lists = {"n2:1": (members("n1", "n2", "n4"), 9, True), "n3:1": (members("n1"), 8, True)}
    await node.search()
    assert (
        ids(node.searching.committed_list.members),
        node.searching.committed_list.log_index,
    ) == (
        ["n1", "n2", "n4"],
        9,
    )
    assert node.searching.uncommitted_members.members == ()


async def test_discovery_skips_unreadable_list() -> None:
    node = Asking()
    node.lists = {"n2:1": ((), 9, True), "n3:1": (members("n1", "n4"), 8, True)}
    await node.search()
    assert ids(node.searching.committed_list.members) == ["n1", "n4"]


async def test_discovery_merges_uncommitted_lists() -> None:
    node = Asking()
    node.lists = {
        "n2:1": (members("n1", "n2", "n4"), 9, False),
        "n3:1": (members("n1", "n3", "n5"), 7, False),
    }
    await node.search()
    uncommitted = node.searching.uncommitted_members
    assert (ids(uncommitted.members), uncommitted.log_index) == (["n1", "n2", "n3", "n4", "n5"], 9)
    assert node.searching.committed_list.log_index == 0


async def test_discovery_keeps_uncommitted_list_until_replaced() -> None:
    node = Asking()
    node.lists = {"n2:1": (members("n1", "n2", "n4"), 9, False)}
    await node.search()
    node.lists = {}
    await node.search()
    assert ids(node.searching.uncommitted_members.members) == ["n1", "n2", "n4"]
    node.lists = {"n2:1": (members("n1", "n2", "n5"), 8, False)}
    await node.search()
    assert ids(node.searching.uncommitted_members.members) == ["n1", "n2", "n5"]


@pytest.mark.parametrize(("finds_leader", "address"), [(False, "n2:9"), (True, "n2:1")])
async def test_discovery_switches_addresses_only_while_leaderless(
    finds_leader: bool, address: str
) -> None:
    node = Asking(JoinCluster(addresses=("n2:9",)))
    node.lists = {"n2:9": (members("n1", "n2"), 5, True)}
    await node.search(finds_leader=finds_leader)
    assert node.searching.addresses(members("n1", "n2")) == {"n2": address}


async def test_discovery_ignores_uncommitted_list_already_in_log() -> None:
    node = Asking()
    node.lists = {"n2:1": (members("n1", "n2", "n4"), 5, False)}
    await node.search()
    assert node.searching.uncommitted_members.members == ()
    assert not node.failed
