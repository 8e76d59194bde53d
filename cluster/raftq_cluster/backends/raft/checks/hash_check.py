"""Compare the applied hashes of all members while the cluster runs.

The *applied hash* (``chain`` in the code) covers all entries that a node has applied, and their outcomes. A node sends
its hash with the log index to all members, at most ten times a second, and once a second if nothing changes. The
receiver compares it with its own hash at that index. Hashes that differ once also differ at all later indexes, so it is
enough to compare some of them.

When two hashes differ, the node starts an inquiry: it requests all members' hashes at one index, and
``divergence`` decides which node is wrong. Each node decides only about itself: a diverged node stops, the others log
an error.
"""

import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.checks.divergence import (
    AGREES,
    DIVERGED,
    Divergence,
    check_divergence,
)
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.messages import AppliedHash, AppliedHashRequest
from raftq_cluster.backends.raft.proposals.applier import Applier
from raftq_cluster.core.machine import Machine

_log: Final = logging.getLogger(__name__)

SEND_S: Final = 0.1  # the shortest interval at which this node sends its hash
# While no entries are applied, this node resends its hash at this interval.
SEND_IDLE_S: Final = 1.0
# When hashes differ, a node asks all members for theirs (an inquiry). It waits this long for their replies, and starts
# at most one inquiry in this time.
INQUIRY_S: Final = 1.0
# How long to wait for the hash of a voter that is connected but has not replied yet. This is longer than ``INQUIRY_S``,
# because a missing reply can leave every hash short of a majority. The leader's hash then counts as correct. So if the
# leader has diverged, a healthy node would conclude that its own state is wrong, and stop.
SLOW_VOTER_S: Final = 5.0


class _Inquiry(NamedTuple):
    """The hashes that the members have reported for one log index."""

    entry: int
    machine: Machine  # this node's state machine when the inquiry began
    reported: dict[str, int]  # member id -> the hash that it has reported


class HashCheck:
    """Compares node ``me`` with its peers. Calls ``on_diverged`` once if this node has diverged and must stop."""

    def __init__(
        self,
        me: str,
        engine: Engine,
        applier: Applier,
        monotonic: Callable[[], float],
        on_diverged: Callable[[Divergence], None],
    ) -> None:
        self._me = me
        self._engine = engine
        self._applier = applier
        self._monotonic = monotonic
        self._on_diverged = on_diverged
        self.comparisons = 0
        self.verified: dict[str, int] = {}  # member id -> last index at which its hash matched
        self._sent_index = 0
        self._sent_s = -float("inf")
        # Hashes and hash requests for entries that this node has not applied yet, by sender. They are handled once the
        # entry is applied.
        self._pending_hashes: dict[str, AppliedHash] = {}
        self._pending_requests: dict[str, int] = {}
        self._inquiry: _Inquiry | None = None
        self._inquiry_started_s = -float("inf")
        engine.on(AppliedHash, self._on_hash)
        engine.on(AppliedHashRequest, self._on_request)

    @property
    def verified_index(self) -> int:
        """The highest index at which another member's hash matched this node's."""
        return max(self.verified.values(), default=0)

    def verified_of(self, node: str) -> int:
        """Return the last log index at which the hash of ``node`` matched ours.

        If ``node`` is this node, return the highest index at which any other member's hash matched.
        """
        return self.verified_index if node == self._me else self.verified.get(node, 0)

    def applied(self) -> None:
        """Handle the peer messages that had to wait for this node to apply more entries.

        Also send our hash to the peers if it is due. Call this after applying entries.
        """
        if self._pending_hashes or self._pending_requests:
            self._handle_pending()
        if self._monotonic() - self._sent_s >= SEND_S:
            self._broadcast_hash()

    def tick(self) -> None:
        """Do the periodic work. Call this at least once a second.

        Send our hash if it is due. If this node has asked all members for their hashes (an inquiry) and the wait has
        timed out, compare the hashes received so far.
        """
        now_s = self._monotonic()
        interval_s = SEND_IDLE_S if self._sent_index == self._applier.index else SEND_S
        if now_s - self._sent_s >= interval_s:
            self._broadcast_hash()
        inquiry = self._inquiry
        if inquiry is not None and now_s - self._inquiry_started_s >= self._timeout_s(inquiry):
            self._decide(inquiry, is_final=True)
            self._inquiry = None

    def _timeout_s(self, inquiry: _Inquiry) -> float:
        voters = self._engine.consensus.voters
        missing = [voter for voter in voters if voter not in inquiry.reported]
        return SLOW_VOTER_S if any(map(self._engine.is_connected, missing)) else INQUIRY_S

    def _broadcast_hash(self) -> None:
        applier = self._applier
        self._sent_index = applier.index
        self._sent_s = self._monotonic()
        self._engine.consensus.broadcast(AppliedHash(applier.index, applier.machine.applied_hash))

    def _handle_pending(self) -> None:
        index = self._applier.index
        for peer, message in list(self._pending_hashes.items()):
            if message.entry <= index:
                del self._pending_hashes[peer]
                self._compare(peer, message)
        for peer, requested in list(self._pending_requests.items()):
            if requested <= index:
                del self._pending_requests[peer]
                self._send_hash(peer, requested)

    # --- comparing --------------------------------------------------------------------------------

    def _on_hash(self, peer: str, message: AppliedHash) -> None:
        if self._inquiry is not None and message.entry == self._inquiry.entry:
            self._inquiry.reported[peer] = message.chain
            self._decide(self._inquiry, is_final=False)
        if message.entry <= self._applier.index:
            self._compare(peer, message)
        else:
            # We have not applied that entry yet, so compare later. Keep the peer's oldest pending hash. If each newer
            # hash replaced it, a lagging node would never reach the pending index, and so never compare.
            self._pending_hashes.setdefault(peer, message)

    def _compare(self, peer: str, message: AppliedHash) -> None:
        local_chain = self._applier.chain_at(message.entry)
        if local_chain is None:
            return  # our hash at that index is no longer kept, or predates our snapshot
        self.comparisons += 1
        if local_chain == message.chain:
            self.verified[peer] = max(self.verified.get(peer, 0), message.entry)
        elif self._inquiry is None and self._monotonic() - self._inquiry_started_s >= INQUIRY_S:
            _log.error("the state of node %s differs from ours at entry %d", peer, message.entry)
            self._start_inquiry()

    # --- finding the diverged node ----------------------------------------------------------------

    def _start_inquiry(self) -> None:
        """Ask all members for their hash at our applied index.

        Hashes are chained, so a difference that began at an earlier index also shows at this one.
        """
        index = self._applier.index
        machine = self._applier.machine
        self._inquiry = _Inquiry(index, machine, reported={self._me: machine.applied_hash})
        self._inquiry_started_s = self._monotonic()
        self._engine.consensus.broadcast(AppliedHashRequest(index))

    def _on_request(self, peer: str, request: AppliedHashRequest) -> None:
        if request.entry <= self._applier.index:
            self._send_hash(peer, request.entry)
        else:
            self._pending_requests[peer] = request.entry

    def _send_hash(self, peer: str, index: int) -> None:
        chain = self._applier.chain_at(index)
        if chain is not None:
            self._engine.send(peer, AppliedHash(index, chain))

    def _decide(self, inquiry: _Inquiry, *, is_final: bool) -> None:
        """Compare the hashes collected in ``inquiry``, and stop this node if its own hash is the wrong one.

        With ``is_final``, decide without waiting for the members that have not replied.
        """
        if self._applier.machine is not inquiry.machine:
            # A snapshot has replaced the state that was hashed, so abandon the comparison.
            self._inquiry = None
            return
        consensus = self._engine.consensus
        voters = consensus.voters
        leader = consensus.leader
        verdict, is_by_majority = check_divergence(
            self._me, inquiry.reported, voters, leader, is_final=is_final
        )
        local_chain = inquiry.reported[self._me]
        differing = sorted(node for node, chain in inquiry.reported.items() if chain != local_chain)
        if verdict == AGREES and differing:
            self._inquiry = None
            names = " and ".join(differing)
            _log.error("node %s has a different state from this one, and should stop", names)
        elif verdict == DIVERGED:
            self._inquiry = None
            # Send our hash once more, so that the other members can log why this node stops.
            consensus.broadcast(AppliedHash(inquiry.entry, local_chain))
            hashes = {node: f"{chain:016x}" for node, chain in inquiry.reported.items()}
            divergence = Divergence(
                "applied hash", inquiry.entry, hashes, tuple(voters), leader, is_by_majority
            )
            self._on_diverged(divergence)
