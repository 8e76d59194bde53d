"""Bring operations from this node's clients, and from other nodes, into the leader's log.

A follower packs its proposals into one message to the leader. The leader queues all proposals together. It sends no
outcomes back: each node applies the log itself and responds to its own clients. The module ``proposals`` explains why
no proposal is logged twice, and what happens to proposals when the leader changes.

A proposal passes through these methods:

1. ``submit`` adds it to this node's waiting proposals.
2. On the leader, ``update_leadership`` moves it into ``queue``, from which the engine makes log entries.
   On a follower, ``send_round`` sends it to the leader, whose ``_on_forward`` puts it into ``queue``.
3. ``_pop_proposal`` gives it to the applier when its log entry is applied.

Claims that wait for a task take another way into the log: see ``claim_sharing``.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from raftq_cluster.backends.api import UNAVAILABLE, UNKNOWN
from raftq_cluster.backends.raft.consensus.consensus import Consensus
from raftq_cluster.backends.raft.log_entries import Origin
from raftq_cluster.backends.raft.messages import (
    ClaimWaits,
    ForwardProposals,
    Message,
    ProposalsRejected,
)
from raftq_cluster.backends.raft.proposals.applier import Applier, fail_proposals
from raftq_cluster.backends.raft.proposals.claim_sharing import ClaimSharing
from raftq_cluster.backends.raft.proposals.proposals import (
    MAX_FORWARD_BYTES,
    MAX_PENDING_BYTES,
    WAIT_S,
    ForwardedProposals,
    LocalProposals,
    Proposal,
    ProposalQueue,
    forwarded_proposal,
)
from raftq_cluster.backends.sinks import call_sink
from raftq_cluster.codec.checks import check_segment
from raftq_cluster.codec.entries import decode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core.outcomes import NotDone, Outcome, Refused

_log: Final = logging.getLogger(__name__)

# The interval between checks for timed-out proposals. Each check scans all pending proposals.
EXPIRE_EVERY_S: Final = 0.1
# Sending a proposal above this size can block a slow link for so long that the node assumes an outage. In an outage,
# the node normally fails all pending proposals. But a retry of a large proposal would only block the link again. So
# while the leader is alive, the node keeps waiting for the large proposals that it has already sent.
LARGE_BYTES: Final = 256 << 10
_BACKLOG_FULL: Final = "too many operations are waiting for the disk"


class ProposalForwarding:
    """Moves proposals from clients and peers to the leader. ``process`` is a random 63-bit id, new at each start."""

    def __init__(
        self,
        process: int,
        consensus: Consensus,
        applier: Applier,
        send: Callable[[str, Message], bool],
        monotonic: Callable[[], float],
    ) -> None:
        self._consensus = consensus
        self._applier = applier
        self._send = send
        self._monotonic = monotonic
        self.claims = ClaimSharing(process, consensus, applier, send)
        # The proposals of this node's clients.
        self._local_proposals = LocalProposals(process)
        self._reconnected: set[str] = set()  # peers that may have missed forwarded proposals
        # Only the leader uses the next two fields. ``update_leadership`` empties them when the leader changes.
        self.queue = ProposalQueue()
        self._forwarded_proposals = ForwardedProposals()
        # The term in which this node leads, or 0 if it is not the leader.
        self._leading_term = 0
        self._last_expiry_check_s = 0.0
        applier.set_proposal_lookup(self._pop_proposal)
        self.handlers: Final[dict[type[Any], Callable[[str, Any], None]]] = {
            ForwardProposals: self._on_forward,
            ProposalsRejected: self._on_rejected,
            ClaimWaits: self.claims.on_claim_waits,
        }

    @property
    def is_idle(self) -> bool:
        """Whether no proposal of this node's clients is pending."""
        return self._local_proposals.is_empty

    @property
    def pending_bytes(self) -> int:
        """The size of the pending proposals of this node's clients."""
        return self._local_proposals.size_bytes

    def has_requests(self) -> bool:
        """Return whether a client of this node has a proposal or a read in progress."""
        reads = self._consensus.reads
        return not self._local_proposals.is_empty or reads.is_waiting or reads.is_applying

    def submit(self, proposal: Proposal, why_not: str) -> bool:
        """Accept a proposal and return True, or fail it and return False.

        The proposal fails if the caller gives a reason in ``why_not``, or if too many bytes of proposals are pending.
        """
        if not why_not and self._local_proposals.is_full:
            why_not = _BACKLOG_FULL
        if why_not:
            fail_proposals([proposal], self._applier.index, UNAVAILABLE, why_not)
            return False
        self._local_proposals.add(proposal, self._monotonic())
        return True

    # --- called by the engine -----------------------------------------------------------------

    def update_leadership(self) -> None:
        """Empty ``queue`` if the leadership has changed. If this node leads, add local proposals to ``queue``."""
        self.claims.update_leadership()
        consensus = self._consensus
        term = consensus.leading_term
        if term != self._leading_term:
            self._leading_term = term
            self._empty_queue()
            self._forwarded_proposals.clear()
        if term and self._local_proposals.is_waiting and self.queue.bytes < MAX_PENDING_BYTES:
            for proposal in self._local_proposals.take_for_sending(term, MAX_PENDING_BYTES):
                self.queue.add(proposal)

    def _empty_queue(self) -> None:
        """Empty the leader's queue. Keep local proposals for the next leader; other nodes resend their own."""
        local = [proposal for proposal in self.queue.take_all() if not proposal.forwarded_by]
        self._local_proposals.take_back_unsent(local)

    def send_round(self) -> None:
        """On a follower, forward unsent proposals to the leader. After a reconnect, also resend those in flight."""
        if self._reconnected and self._local_proposals.is_empty:
            self._reconnected.clear()  # no proposal was in flight, so none was lost
        if self._leading_term or not (self._local_proposals.is_waiting or self._reconnected):
            return
        consensus = self._consensus
        leader = consensus.leader
        if not leader:
            return
        term = consensus.term
        # After a reconnect, resend the proposals that may have been lost before sending new ones. The leader treats
        # any proposal numbered below the highest that it has seen as a duplicate.
        if leader in self._reconnected:
            self._reconnected.discard(leader)
            if not self._forward(leader, term, self._local_proposals.sent_in(term)):
                self._reconnected.add(leader)
                return
        while self._local_proposals.is_waiting:
            proposals = self._local_proposals.take_for_sending(term, MAX_FORWARD_BYTES)
            if not proposals:
                return  # proposals of an earlier term are pending, and must not be overtaken
            if not self._forward(leader, term, proposals):
                self._local_proposals.take_back_unsent(proposals)
                return

    def _forward(self, leader: str, term: int, proposals: Sequence[Proposal]) -> bool:
        """Send proposals in messages of at most ``MAX_FORWARD_BYTES``. Return whether all of them were sent."""
        if not proposals:
            return True
        # The next message begins with ``proposals[start]``, and has ``size`` bytes so far.
        start, size = 0, 0
        for position, proposal in enumerate(proposals):
            size += len(proposal.data)
            if size > MAX_FORWARD_BYTES and position > start:
                if not self._send_rows(leader, term, proposals[start:position]):
                    return False
                start, size = position, len(proposal.data)
        return self._send_rows(leader, term, proposals[start:])  # the last message

    def _send_rows(self, leader: str, term: int, proposals: Sequence[Proposal]) -> bool:
        # A row is (number, data); the message carries the process id once for all rows.
        rows = tuple((proposal.origin[1], proposal.data) for proposal in proposals)
        return self._send(leader, ForwardProposals(term, self._local_proposals.process, rows))

    def note_applied(self, term: int) -> None:
        """Record that an entry of ``term`` was applied, and requeue proposals sent in earlier terms.

        Those proposals can no longer be committed, so it is safe to send them again.
        """
        self._local_proposals.requeue_before_term(term)

    def on_up(self, peer: str) -> None:
        """Arrange to resend proposals and claims, because messages on the old connection may have been lost."""
        self._reconnected.add(peer)
        self.claims.note_messages_lost()

    def is_expiry_due(self) -> bool:
        """Return whether it is time to call ``expire``."""
        is_due = self._monotonic() - self._last_expiry_check_s >= EXPIRE_EVERY_S
        return is_due and not self._local_proposals.is_empty

    def expire(self, allowance_s: int, outage: str) -> None:
        """Fail the proposals that have waited for ``WAIT_S`` plus ``allowance_s``, or all of them during an outage.

        Unsent proposals fail with ``unavailable``, and sent proposals with ``outcome_unknown``. While the leader is
        alive, an outage does not fail sent proposals above ``LARGE_BYTES``.
        """
        self._last_expiry_check_s = now_s = self._monotonic()
        local = self._local_proposals
        index = self._applier.index
        if outage:
            max_bytes = LARGE_BYTES if self._consensus.is_leader_alive() else MAX_PENDING_BYTES
            fail_proposals(local.expire_waiting(now_s), index, UNAVAILABLE, outage)
            fail_proposals(local.expire_sent(now_s, max_bytes), index, UNKNOWN, outage)
        wait_s = WAIT_S + allowance_s
        not_taken = f"no leader accepted the operation within {wait_s:g} s"
        fail_proposals(local.expire_waiting(now_s - wait_s), index, UNAVAILABLE, not_taken)
        no_majority = f"no majority acknowledged the operation within {wait_s:g} s"
        fail_proposals(local.expire_sent(now_s - wait_s), index, UNKNOWN, no_majority)

    # --- completing proposals -----------------------------------------------------------------

    def _pop_proposal(self, origin: Origin, data: bytes) -> Proposal | None:
        """Remove and return the proposal whose log entry is being applied. Return None if it is unknown here."""
        process, number = origin
        # A negative number identifies a claim that waited for a task (see ``ClaimSharing``).
        if number < 0:
            return self.claims.pop_applied(origin, data)
        if process == self._local_proposals.process:
            return self._local_proposals.take(number)
        return self._forwarded_proposals.take(origin)

    def reject(self, proposals: Iterable[Proposal], code: str, detail: str) -> None:
        """Reject proposals that will never be logged, and tell the local caller or the forwarding node.

        The outcome is ``NotDone`` for the code ``unavailable``, and a refusal for any other code.
        """
        rejected: dict[tuple[str, int], list[int]] = {}  # (node, process) -> proposal numbers
        for proposal in proposals:
            process, number = proposal.origin
            if proposal.forwarded_by:
                self._forwarded_proposals.take(proposal.origin)
                rejected.setdefault((proposal.forwarded_by, process), []).append(number)
            else:
                self._fail_rejected([number], proposal.sent_term, code, detail)
        term = self._consensus.term
        for (node, process), numbers in rejected.items():
            self._send(node, ProposalsRejected(term, process, tuple(numbers), code, detail))

    def _fail_rejected(self, numbers: Sequence[int], term: int, code: str, detail: str) -> None:
        outcome: Outcome
        outcome = NotDone(code, detail) if code == UNAVAILABLE else Refused(code, detail)
        for proposal in self._local_proposals.reject(numbers, term):
            call_sink(proposal.sink, self._applier.index, [outcome] * len(proposal.operations))

    def abandon_sent(self, detail: str) -> None:
        """Fail all sent proposals with ``outcome_unknown``, because an installed snapshot may include their entries."""
        unknown = self._local_proposals.expire_sent(float("inf"))
        fail_proposals(unknown, self._applier.index, UNKNOWN, detail)

    def stop(self, reason: str) -> None:
        """Fail all pending proposals.

        A proposal that is in no node's log fails with ``unavailable``. All others fail with ``outcome_unknown``.
        """
        self._empty_queue()
        index = self._applier.index
        forever = float("inf")
        fail_proposals(self._local_proposals.expire_waiting(forever), index, UNAVAILABLE, reason)
        fail_proposals(self._local_proposals.expire_sent(forever), index, UNKNOWN, reason)

    # --- messages -----------------------------------------------------------------------------

    def _on_forward(self, peer: str, forward: ForwardProposals) -> None:
        """Queue a follower's proposals. Those for another term are ignored, because the follower will resend them."""
        consensus = self._consensus
        self.update_leadership()
        if not consensus.is_leader or forward.term != consensus.term:
            return
        process = forward.process
        for number, data in self._forwarded_proposals.accept_new(process, forward.rows):
            origin = (process, number)
            try:
                operations = decode_segment(data)
                check_segment(operations)
            except CodecError as error:
                _log.error("%s forwarded an invalid proposal: %s", peer, error)
                self.reject([forwarded_proposal(peer, origin, (), data)], "invalid", str(error))
                continue
            proposal = forwarded_proposal(peer, origin, operations, data)
            if self.queue.bytes >= MAX_PENDING_BYTES:
                self.reject([proposal], UNAVAILABLE, _BACKLOG_FULL)
                continue
            self._forwarded_proposals.add(proposal)
            self.queue.add(proposal)

    def _on_rejected(self, _peer: str, rejection: ProposalsRejected) -> None:
        if rejection.process == self._local_proposals.process:
            self._fail_rejected(rejection.numbers, rejection.term, rejection.code, rejection.detail)
