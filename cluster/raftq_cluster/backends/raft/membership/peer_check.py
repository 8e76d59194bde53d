"""Decide which nodes may connect as members and whether this node has been removed. Pure."""

from collections.abc import Iterable, Sequence

from raftq_cluster.backends.raft.consensus.configuration import Configuration, find
from raftq_cluster.backends.raft.log_entries import Member, Members
from raftq_cluster.backends.raft.membership.join_messages import (
    FormedNode,
    Response,
    decode_member_list,
)
from raftq_cluster.backends.raft.storage.data_dir import NodeIdentity
from raftq_cluster.backends.raft.transport.api import PeerIdentity


def known_peers(
    in_log: Sequence[Configuration], committed: Configuration, uncommitted: Configuration
) -> Members:
    """Return the nodes that this node connects to and accepts connections from.

    The result can include nodes that are not in the current member list. A leader or candidate may have been added by a
    log entry that this node does not have yet (Raft thesis 4.1).

    Args:
        in_log: the member lists in the log, ending with the current one. Members of earlier lists are included too.
            Until a member's removal is committed, that member can still become the leader. It must then be able to
            connect, in order to truncate the removal from this node's log.
        committed: the newest committed list known from outside the log. It is used only if it is newer than the current
            list, as on a node that has just joined and is still replaying older lists.
        uncommitted: a list that other members reported and that may never be committed. If it is newer than the
            current list, it adds nodes, but never overrides the address or directory of a known one.
    """
    current_index = in_log[-1].log_index
    newer = (committed,) if committed.log_index > current_index else ()
    unconfirmed = (uncommitted,) if uncommitted.log_index > current_index else ()
    # If several lists have the same node, the last one wins.
    known = {
        member.id: member for listed in (*unconfirmed, *in_log, *newer) for member in listed.members
    }
    return tuple(known[id_] for id_ in sorted(known))


def check_peer(cluster_id: str, members: Iterable[Member], peer: PeerIdentity) -> str:
    """Return why a peer may not connect; "" if it may."""
    node_id = peer.node_id
    if peer.cluster_id != cluster_id:
        their_cluster = f"cluster {peer.cluster_id}" if peer.cluster_id else "no cluster yet"
        return f"node {node_id} belongs to {their_cluster}, this is cluster {cluster_id}"
    existing = find(members, node_id)
    if existing is None:
        return f"node {node_id} is not a member of cluster {cluster_id}"
    if existing.data_dir_id and existing.data_dir_id != peer.data_dir_id:
        return replaced_data_message(node_id, cluster_id)
    return ""


def is_removed(response: Response, identity: NodeIdentity, config_index: int) -> bool:
    """Return whether a member's response proves that this node was removed from the cluster.

    The response's member list is proof if all of the following hold:

    - The list is committed, and this node is missing from it.
    - The list is at least as new as this node's current list, whose log index is ``config_index``. The two lists are
      the same if this node has received its own removal.
    - The list is newer than the list with which this node joined. A new member's log may still be empty, so
      ``config_index`` alone would not rule out a list from before the join.
    """
    if not isinstance(response, FormedNode) or response.cluster_id != identity.cluster_id:
        return False
    member = find(decode_member_list(response.members), identity.node_id)
    # If this node's id is listed with another data directory, a new node has taken the id. So this node is absent.
    is_absent = member is None or bool(
        member.data_dir_id and member.data_dir_id != identity.data_dir_id
    )
    is_recent_enough = response.index >= config_index and response.index > identity.first_index
    return response.is_committed and is_recent_enough and is_absent


def removed_message(node_id: str, cluster_id: str) -> str:
    """Return the error message for a node that was removed from its cluster."""
    return (
        f"node {node_id} was removed from cluster {cluster_id}; its data directory can be deleted,"
        " and a new one can join"
    )


def replaced_data_message(node_id: str, cluster_id: str) -> str:
    """Return the error message for a member that comes back with a different data directory."""
    return (
        f"node {node_id} is a member of cluster {cluster_id} with another data directory: its data"
        f" was lost or replaced; run 'raftq cluster remove {node_id}', then start it with an empty"
        " data directory and --join HOST:PORT, the peer address of a member"
    )


def old_version_message(node_id: str, reads: int, log_format: int) -> str:
    """Return the error message for a node that is too old to read the cluster's log format."""
    return (
        f"node {node_id} reads formats of the log up to {reads}, and its cluster writes format"
        f" {log_format}: start it with a newer version of raftq"
    )
