"""A node learns of its removal from a committed member list that lacks it and is newer than its own."""

import pytest

from raftq_cluster.backends.raft.log_entries import Member, encode_members
from raftq_cluster.backends.raft.membership.join_messages import FormedNode
from raftq_cluster.backends.raft.membership.peer_check import is_removed
from raftq_cluster.backends.raft.storage.data_dir import NodeIdentity


def response_with_list(index: int) -> FormedNode:
    """The response of a member whose list lacks node ``n5``."""
    members = encode_members(
        [Member(id_, f"{id_}:1", voter=True, data_dir_id="") for id_ in ("n2", "n3")]
    )
    return FormedNode(
        cluster_id="c", node_id="n2", data_dir_id="", members=members, index=index,
        is_committed=True, first_members=members, first_index=0,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("list_index", "config_index", "is_gone"),
    [
        (1117, 0, False),  # it has just joined, its log is empty, and a member lags
        (1618, 0, True),
        (1618, 1700, False),
        (1701, 1700, True),
        (1700, 1700, True),  # the list that its own log ends with
        (1617, 0, False),  # it joined with the list of this entry: so the sender has truncated it
    ],
)
def test_is_removed_ignores_list_older_than_join(
    list_index: int, config_index: int, is_gone: bool
) -> None:
    identity = NodeIdentity(cluster_id="c", node_id="n5", data_dir_id="5" * 16, first_index=1617)
    assert is_removed(response_with_list(list_index), identity, config_index) is is_gone
