"""Deliberate bugs (mutants) that the chaos tests must detect. Most are shared with the simulation.

``scripts/chaos --mutant NAME`` injects a bug into all nodes of a run.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest import mock

from raftq_cluster.apis import subscriptions
from raftq_cluster.backends.raft.consensus.consensus import Consensus
from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.core.machine import Machine
from tests.simulation import mutants as simulated

# These mutants access the simulated clock or node, so they cannot run in a real process.
_SIMULATED_ONLY: Final = frozenset(
    {"expire_by_the_local_clock", "snapshot_uncommitted_configuration"}
)


def commit_alone(patch: Any) -> None:
    """Make the leader commit entries as soon as they are on its own disk, without waiting for a majority."""
    send_round = Consensus.send_round

    def alone(self: Any) -> None:
        if self.is_leader and self.leading_term:
            self.raft.raise_commit(self._log.durable_index)
        send_round(self)

    patch(Consensus, "send_round", alone)


def drop_held_messages(patch: Any) -> None:
    """End a subscription as soon as a deploy removes it, so that a rollback misses messages."""
    patch(subscriptions, "HOLD_MS", 1)


def elect_late(patch: Any) -> None:
    """Make a follower wait ten seconds longer before it starts an election. Nothing is lost, but a failover is slow."""
    timeout_s = RaftWrapper._election_timeout_s

    def longer(self: Any) -> float:
        return timeout_s(self) + 10.0

    patch(RaftWrapper, "_election_timeout_s", longer)


def expire_by_the_wall_clock(patch: Any) -> None:
    """Make each node expire leases by its own wall clock instead of the timestamps in the log."""
    change = Machine.apply_without_hash

    def by_clock(self: Any, index: int, now_ms: int, *rest: Any) -> Any:
        return change(self, index, max(now_ms, time.time_ns() // 1_000_000), *rest)

    patch(Machine, "apply_without_hash", by_clock)


MUTANTS: Final[dict[str, Callable[[Any], None]]] = {
    "commit_alone": commit_alone,
    "drop_held_messages": drop_held_messages,
    "elect_late": elect_late,
    "expire_by_the_wall_clock": expire_by_the_wall_clock,
    **{name: bug.apply for name, bug in simulated.MUTANTS.items() if name not in _SIMULATED_ONLY},
}


@contextmanager
def mutated(name: str) -> Iterator[None]:
    """Inject the named bug into this process during the block."""
    with ExitStack() as stack:

        def patch(target: Any, attribute: str, value: Any) -> None:
            stack.enter_context(mock.patch.object(target, attribute, value))

        MUTANTS[name](patch)
        yield
