"""The states in which a fault can hit a node, such as "leader" or "installing". A node can be in several at once."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from tests.simulation.node import SimNode


def _is_learner(node: "SimNode") -> bool:
    return any(member.id == node.name and not member.voter for member in node.engine.members)


def _role(role: str) -> "Callable[[SimNode], bool]":
    return lambda node: not _is_learner(node) and bool(node.engine.raft.role == role)


def _is_snapshotting(node: "SimNode") -> bool:
    return node.running._compactor._task is not None


def _is_sending(node: "SimNode") -> bool:
    return bool(node.running._sender._streams)


def _is_installing(node: "SimNode") -> bool:
    return node.running._receiver._partial is not None


def _is_changing(node: "SimNode") -> bool:
    return bool(node.engine.config_index > node.engine.raft.commit_index)


# The states of a node whose Raft engine is running. "sending" and "installing" refer to snapshots, "transferring" to
# the leadership, and "changing" to the membership.
_RUNNING: Final[dict[str, Callable[[Any], bool]]] = {
    "leader": _role("leader"),
    "follower": _role("follower"),
    "candidate": _role("candidate"),
    "learner": _is_learner,
    "syncing": lambda node: node.engine._is_syncing,
    "snapshotting": _is_snapshotting,
    "spilling": lambda node: node.running._spiller._task is not None,
    "sending": _is_sending,
    "installing": _is_installing,
    "transferring": lambda node: bool(node.engine.transfer.transferee),
    "changing": _is_changing,
    "forwarding": lambda node: not node.engine._forwarding.is_idle,
}
# The states that do not require a running Raft engine.
_ANY: Final[dict[str, Callable[[Any], bool]]] = {
    "down": lambda node: not node.is_alive,
    "starting": lambda node: node.is_alive and not node.is_serving,
    "draining": lambda node: node.is_alive and node.is_draining,
    "leaving": lambda node: node.is_leaving,
}
STATES: Final = (*_ANY, *_RUNNING)

# The pairs (fault, state) that cannot occur. Some faults need a running or serving process, and no member is damaged
# during a membership change.
IMPOSSIBLE: Final = frozenset(
    {
        (fault, "down")
        for fault in ("kill", "restart", "pause", "compact", "roll_back", "(power cut during I/O)")
    }
    | {(fault, "starting") for fault in ("restart", "compact", "roll_back")}
    | {("restart", "draining")}
    | {(fault, "changing") for fault in ("flip_bit", "corrupt_file", "corrupt_values", "wipe")}
)


def is_in(node: "SimNode", state: str) -> bool:
    """Whether a node is in a state."""
    if state in _ANY:
        return _ANY[state](node)
    return node.engine is not None and _RUNNING[state](node)


def states_of(node: "SimNode") -> list[str]:
    """Return all states that the node is currently in."""
    return [state for state in STATES if is_in(node, state)]
