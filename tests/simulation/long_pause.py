"""Pause a node and the clients for longer than idempotency keys live, with requests in flight.

The node is paused first, so that requests gather in its sockets, and their clients retry at other nodes. Then the
clients are paused in the middle of their calls. So are the other nodes, because that costs no events. They resume
first, so that the old requests find a leader.
"""

from collections.abc import Callable
from random import Random
from typing import Final, NamedTuple

from raftq_cluster.core.tables.idempotency import WINDOW_MS
from tests.simulation.faults.context import FaultContext
from tests.simulation.gateway import CLIENT_TIMEOUT_S, Gateway

RETRIES_S: Final = CLIENT_TIMEOUT_S + 3.0
ELECTION_S: Final = 4.0
BACKLOG_S: Final = 2.0  # the longest time for which the resumed node leaves a request unread


class LongPause(NamedTuple):
    """Which node is paused, and whether its clocks stand still meanwhile, as in some virtual machines."""

    of_leader: bool
    stops_clocks: bool

    @classmethod
    def draw(cls, rng: Random) -> "LongPause":
        return cls(of_leader=rng.random() < 0.5, stops_clocks=rng.random() < 0.5)

    def run(self, context: FaultContext, gateway: Gateway, wait: Callable[[float], None]) -> None:
        """Pause and resume a healthy cluster. ``wait`` advances the virtual time by some seconds."""
        cluster = context.cluster
        victim, *others = sorted(
            (node for node in context.members() if node.is_alive),
            key=lambda node: (node is cluster.leader) != self.of_leader,
        )
        context.world.note(f"{victim.name} begins {self}")
        cluster.coverage.counts["pauses that outlast the keys"] += 1
        gateway.backlog_s = BACKLOG_S
        victim.process.pause()
        # A single node is its own source of time, so for it no time would pass.
        if self.stops_clocks and others:
            victim.clock.set_rate(1)
        wait(RETRIES_S)
        for process in (gateway.process, *(node.process for node in others)):
            process.pause()
        wait(WINDOW_MS / 1_000)
        for node in others:
            node.process.resume()
        wait(ELECTION_S)
        victim.clock.heal()
        victim.process.resume()
        gateway.process.resume()
        wait(BACKLOG_S + ELECTION_S)
