"""A node's bootstrap plan: how it finds its cluster, according to its flags. Pure.

- ``InitialCluster`` is the plan if ``--initial-cluster`` is given, with or without ``--join``.
- ``JoinCluster`` is the plan if only ``--join`` is given.
- ``Standalone`` is the plan if both flags are absent.

``bootstrap`` executes the plan if the data directory is new. A directory that has a member list keeps that list.
"""

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from raftq_cluster.backends.raft.log_entries import Members
from raftq_cluster.config import EXIT_USAGE, StartError


class Standalone(NamedTuple):
    """Form a cluster with this node as its only member."""


class InitialCluster(NamedTuple):
    """Form a cluster of the nodes in ``addresses`` (id -> ``HOST:PORT``). All must be started with the same list.

    ``join`` optionally lists addresses through which to join an existing cluster instead. A node uses them if its
    configured id is not in ``addresses``, or if the cluster has already formed without this node. The cluster forms
    only once the nodes at these addresses have also answered that they have none.
    """

    addresses: Mapping[str, str]
    join: tuple[str, ...] = ()


class JoinCluster(NamedTuple):
    """Join an existing cluster through a member at one of these addresses.

    Without addresses, wait until an operator adds this node. With ``is_learner``, the node asks for no vote.
    """

    addresses: tuple[str, ...]
    is_learner: bool = False


Plan: TypeAlias = Standalone | InitialCluster | JoinCluster


def may_join(plan: Plan) -> bool:
    """Return whether the plan lets a node join a cluster that has formed without it."""
    return isinstance(plan, JoinCluster) or (isinstance(plan, InitialCluster) and bool(plan.join))


def choose_node_id(plan: Plan, configured_id: str, peer: str, generated_id: str) -> str:
    """Return the id of a new node.

    The first choice is ``configured_id``. The second is the name that ``--initial-cluster`` gives to the node's address
    (``peer``). The last is ``generated_id``.

    Raises:
        StartError: ``--initial-cluster`` does not list this node. A node that has both a configured id and ``--join``
            does not need to be listed.
    """
    if not isinstance(plan, InitialCluster):
        return configured_id or generated_id
    if configured_id:
        if configured_id in plan.addresses or plan.join:
            return configured_id
        known = ", ".join(sorted(plan.addresses))
        raise StartError(
            f"--node-id: {configured_id} is not a node of --initial-cluster, which has {known}"
        )
    for name, address in plan.addresses.items():
        if address == peer:
            return name
    raise StartError(
        f"--initial-cluster has no node at {peer}, where this one is reached:"
        " give its name with --node-id, or its address with --peer-advertise"
    )


def refusal_to_grow(plan: Plan, node_id: str) -> str:
    """Return why a node with this plan must be the only member of its cluster, and the remedy; "" if it need not be.

    That applies to a plan that forms a cluster without asking another node. To such a node, the loss of its disk looks
    exactly like its first start, so it would form a second cluster beside its former peers.
    """
    if isinstance(plan, Standalone):
        remedy = "add --join wait to its flags"
    elif isinstance(plan, InitialCluster) and set(plan.addresses) == {node_id}:
        remedy = "replace its --initial-cluster and any --join with --join wait, or list the other nodes in both"
    else:
        return ""
    return (
        f"node {node_id} would form a second cluster if it lost its data directory,"
        f" so it cannot run with other members: {remedy}, and start it again"
    )


def check_plan(plan: Plan, node_id: str, members: Members, *, is_founded_alone: bool) -> None:
    """Raise ``StartError`` if the plan does not suit the stored ``members``.

    ``is_founded_alone`` says that this node has formed its cluster by itself, and not by a forced recovery. While such
    a node is alone, its plan must not name other nodes. It would ignore them and serve alone, while the operator
    believes that it has joined them. That check passes if both flags are given, so that all nodes can share one command
    line, as when a StatefulSet grows from one pod.
    """
    if any(member.id != node_id for member in members):
        if refusal := refusal_to_grow(plan, node_id):
            raise StartError(refusal, exit_code=EXIT_USAGE)
    elif is_founded_alone:
        if isinstance(plan, JoinCluster) and plan.addresses:
            raise _already_a_cluster("--join", node_id)
        if isinstance(plan, InitialCluster) and not plan.join and set(plan.addresses) - {node_id}:
            raise _already_a_cluster("--initial-cluster", node_id)


def _already_a_cluster(flag: str, node_id: str) -> StartError:
    return StartError(
        f"{flag}: this data directory is a cluster of its own already, with node {node_id} as its only"
        " member. To let other nodes join it, start it with --join wait instead. To join another cluster,"
        " export its tasks, and start it with an empty data directory"
    )
