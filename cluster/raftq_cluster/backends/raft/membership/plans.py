"""The *plan* of a node: how its flags tell it to find its cluster. ``bootstrap`` carries the plan out. Pure."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypeAlias

from raftq_cluster.backends.raft.log_entries import Members
from raftq_cluster.config import StartError


class Standalone(NamedTuple):
    """Form a cluster with this node as its only member."""


class InitialCluster(NamedTuple):
    """Form a cluster of the nodes in ``addresses`` (id -> ``HOST:PORT``). All must be started with the same list.

    If ``join`` has addresses, a node joins through them when its configured id is not in the list, or when the cluster
    already exists without it.
    """

    addresses: Mapping[str, str]
    join: tuple[str, ...] = ()


class JoinCluster(NamedTuple):
    """Join an existing cluster through a member at one of these addresses.

    Without addresses, wait until an operator adds this node.
    """

    addresses: tuple[str, ...]


Plan: TypeAlias = Standalone | InitialCluster | JoinCluster


def may_join(plan: Plan) -> bool:
    """Return whether the plan lets a node join a cluster that has formed without it."""
    return isinstance(plan, JoinCluster) or (isinstance(plan, InitialCluster) and bool(plan.join))


def choose_node_id(plan: Plan, configured_id: str, peer: str, generated_id: str) -> str:
    """Return the id of a new node whose address is ``peer``: ``configured_id`` if it is set.

    Otherwise an initial cluster must list that address, and gives the id. With any other plan it is ``generated_id``.

    Raises:
        StartError: an initial cluster has no node of that name or address.
    """
    if not isinstance(plan, InitialCluster):
        return configured_id or generated_id
    names = [name for name, address in plan.addresses.items() if address == peer]
    if not configured_id and not names:
        raise StartError(
            f"--initial-cluster has no node at {peer}, where this one is reached:"
            " give its name with --node-id, or its address with --peer-advertise"
        )
    if configured_id and configured_id not in plan.addresses and not plan.join:
        known = ", ".join(sorted(plan.addresses))
        raise StartError(
            f"--node-id: {configured_id} is not a node of --initial-cluster, which has {known}"
        )
    return configured_id or names[0]


def check_plan(plan: Plan, node_id: str, members: Members) -> None:
    """Check the plan against the members stored in the directory, which otherwise take precedence over the plan.

    Raises:
        StartError: the plan names other nodes, but the directory already holds a cluster of only this node.
    """
    stored_others = [member.id for member in members if member.id != node_id]
    planned_others: Iterable[str] = ()
    # With join addresses, being alone is valid: the others find this cluster and join it, as after losing their data.
    if isinstance(plan, InitialCluster) and not plan.join:
        planned_others = [name for name in plan.addresses if name != node_id]
    elif isinstance(plan, JoinCluster):
        planned_others = plan.addresses
    if planned_others and not stored_others:
        flag = "--initial-cluster" if isinstance(plan, InitialCluster) else "--join"
        raise StartError(
            f"{flag}: this data directory is a cluster of its own already, with node {node_id} as"
            " its only member; start it without this flag, and add new nodes with --join"
        )
