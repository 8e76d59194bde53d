"""Pack submitted operations into proposals for the Raft log, and track each proposal until it is applied.

Each call to the backend's ``submit`` passes some operations and a *sink*, the callback for their outcomes. The
operations become one proposal, or several if they do not fit into one log entry. The sink is called once in either
case. An operation that is malformed, or too large to replicate, never reaches the log; see ``backends/segments``.

A proposal is identified by its *origin*: the process that received it from a client, and a number. The log entry
contains the origin, so each node finds its own proposals when it applies the entry. A proposal is in one of two states:

- *Waiting*: no leader has the proposal, so it is certainly not in the log.
- *Sent*: the proposal was sent to the leader of some term, so it may be in the log.

Terms never decrease within a log. So once this node has applied an entry of term T, a pending proposal that was sent in
an earlier term can never be applied. It becomes waiting again and is sent to the new leader. A proposal is never sent
to a new leader while it could still be applied.

``LocalProposals`` tracks these states. The leader also has a ``ProposalQueue`` and the ``ForwardedProposals``.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from raftq_cluster.backends.api import Sink
from raftq_cluster.backends.raft.log_entries import Origin
from raftq_cluster.backends.raft.messages import ProposalRow
from raftq_cluster.backends.segments import pack_segments
from raftq_cluster.backends.sinks import discard_outcomes
from raftq_cluster.core.operations import Operation

# The most operations in one entry. Applying an operation and responding takes 4 to 7 us, so an entry blocks the event
# loop for 1 to 2 ms.
MAX_ENTRY_OPERATIONS: Final = 256
# The most bytes in one entry. An entry of this size adds only a millisecond or two to a disk sync, and fits into one
# message to a peer. A single larger operation gets an entry of its own.
MAX_ENTRY_BYTES: Final = 1 << 20
# Limits the total size of a node's pending proposals, and separately the size of the leader's queue. This is only a
# safety net, because callers have their own limits.
MAX_PENDING_BYTES: Final = 256 << 20
# The most bytes of proposals in one message to the leader. A single larger proposal is sent alone.
MAX_FORWARD_BYTES: Final = 1 << 20
# A proposal fails if it is not applied within this time, plus an allowance for slow disks and networks. It fails sooner
# if the node finds that it cannot serve requests (``readiness``).
WAIT_S: Final = 5.0


class Proposal:
    """Operations that go into one log entry together, and the callback (``sink``) for their outcomes."""

    __slots__ = (
        "data",
        "forwarded_by",
        "operations",
        "origin",
        "responds_first",
        "sent_term",
        "sink",
        "submitted_s",
    )

    def __init__(self, operations: Sequence[Operation], data: bytes, sink: Sink) -> None:
        self.operations = operations
        self.data = data
        self.sink = sink
        self.origin: Origin = (0, 0)  # (process, number); set when the proposal is submitted
        # The id of the node that forwarded the proposal, or "" if it comes from a client of this node.
        self.forwarded_by = ""
        self.sent_term = 0  # the term of the leader that it was sent to; 0 while it waits
        self.submitted_s = 0.0
        # Whether this proposal gets its outcomes before the other proposals in its log entry. This is set for the claim
        # of a waiting worker, so that the worker starts sooner.
        self.responds_first = False

    @property
    def number(self) -> int:
        """The proposal's serial number. Hot paths read it from ``origin`` directly, to save a call."""
        _, number = self.origin
        return number


def forwarded_proposal(
    node: str, origin: Origin, operations: Sequence[Operation], data: bytes
) -> Proposal:
    """Return a proposal whose outcomes are discarded here, because ``node`` responds to the client."""
    proposal = Proposal(operations, data, discard_outcomes)
    proposal.forwarded_by = node
    proposal.origin = origin
    return proposal


# --- from operations to proposals -------------------------------------------------------------


def pack_proposals(operations: Sequence[Operation], index: int, sink: Sink) -> list[Proposal]:
    """Pack operations into proposals that each fit into a log entry. See ``pack_segments``."""
    segments = pack_segments(operations, index, sink, MAX_ENTRY_OPERATIONS, MAX_ENTRY_BYTES)
    return [Proposal(decoded, data, its_sink) for (decoded, data), its_sink in segments]


# --- pending proposals: in the leader's queue, at their own node, and forwarded ---------------


class ProposalQueue:
    """The leader's FIFO queue of proposals that are not in a log entry yet."""

    def __init__(self) -> None:
        self._proposals: deque[Proposal] = deque()
        self.operations = 0  # the number of operations in all queued proposals
        self.bytes = 0  # their encoded size

    def __len__(self) -> int:
        return len(self._proposals)

    def add(self, proposal: Proposal) -> None:
        self._proposals.append(proposal)
        self.operations += len(proposal.operations)
        self.bytes += len(proposal.data)

    def is_entry_full(self) -> bool:
        """Return whether the queue holds enough to fill an entry."""
        return self.operations >= MAX_ENTRY_OPERATIONS or self.bytes >= MAX_ENTRY_BYTES

    def take_entry(self) -> list[Proposal]:
        """Remove and return the proposals for the next entry: as many as fit, but at least one."""
        if not self.is_entry_full():
            return self.take_all()
        proposals = self._proposals
        taken: list[Proposal] = []
        operations = size = 0
        while proposals:
            next_operations = operations + len(proposals[0].operations)
            next_size = size + len(proposals[0].data)
            if taken and (next_operations > MAX_ENTRY_OPERATIONS or next_size > MAX_ENTRY_BYTES):
                break
            operations = next_operations
            size = next_size
            taken.append(proposals.popleft())
        self.operations -= operations
        self.bytes -= size
        return taken

    def take_all(self) -> list[Proposal]:
        """Remove and return all proposals."""
        taken = list(self._proposals)
        self._proposals.clear()
        self.operations = self.bytes = 0
        return taken


class LocalProposals:
    """The pending proposals of this process's own clients. ``process`` is the random 63-bit id of this process.

    Proposals stay in the order of their numbers: first the sent ones, then the waiting ones.
    """

    def __init__(self, process: int) -> None:
        self.process = process
        self._last_number = 0
        self._waiting: deque[Proposal] = deque()
        # The proposals that were sent to a leader, by their serial number.
        self._sent: dict[int, Proposal] = {}
        self.size_bytes = 0  # the size of the waiting and the sent proposals together

    @property
    def is_empty(self) -> bool:
        """Whether no proposal is waiting or sent."""
        return not (self._sent or self._waiting)

    @property
    def is_waiting(self) -> bool:
        """Whether any proposal is waiting to be sent to a leader."""
        return bool(self._waiting)

    @property
    def is_full(self) -> bool:
        return self.size_bytes >= MAX_PENDING_BYTES

    def add(self, proposal: Proposal, now_s: float) -> None:
        """Give a new proposal its id (``origin``), and queue it for sending to the leader."""
        self._last_number += 1
        proposal.origin = (self.process, self._last_number)
        proposal.submitted_s = now_s
        self.size_bytes += len(proposal.data)
        self._waiting.append(proposal)

    def take_for_sending(self, term: int, max_bytes: int) -> list[Proposal]:
        """Mark the oldest waiting proposals as sent in ``term``, and return them in order.

        Their total size is at most ``max_bytes``, except that a single larger proposal is returned alone.

        The result is empty while proposals sent in an earlier term are pending, because later proposals must not
        overtake them.
        """
        taken: list[Proposal] = []
        # Checking the first sent proposal is enough, because it is the oldest and so has the lowest term.
        if self._sent and next(iter(self._sent.values())).sent_term < term:
            return taken
        size = 0
        while self._waiting:
            size += len(self._waiting[0].data)
            if size > max_bytes and taken:
                break
            proposal = self._waiting.popleft()
            proposal.sent_term = term
            _, number = proposal.origin
            self._sent[number] = proposal
            taken.append(proposal)
        return taken

    def sent_in(self, term: int) -> list[Proposal]:
        """Return the pending proposals that were sent in ``term``, in order, to resend them after a reconnect."""
        return [proposal for proposal in self._sent.values() if proposal.sent_term == term]

    def take(self, number: int) -> Proposal | None:
        """Remove and return a sent proposal whose entry is being applied; None if it has already completed."""
        proposal = self._sent.pop(number, None)
        if proposal is not None:
            self.size_bytes -= len(proposal.data)
        return proposal

    def requeue_before_term(self, before_term: int) -> None:
        """Requeue the proposals that were sent before this term, because they can no longer be applied."""
        if not self._sent or next(iter(self._sent.values())).sent_term >= before_term:
            # All sent proposals are from ``before_term`` or later, because even the oldest one is.
            return
        lost = [proposal for proposal in self._sent.values() if proposal.sent_term < before_term]
        self._requeue(lost)

    def take_back_unsent(self, proposals: Sequence[Proposal]) -> None:
        """Requeue proposals that were marked as sent, although they were never transmitted or appended to the log."""
        self._requeue([proposal for proposal in proposals if proposal.number in self._sent])

    def _requeue(self, proposals: Sequence[Proposal]) -> None:
        """Move sent proposals back to the front of ``_waiting``, in the same order, so that they are sent again."""
        for proposal in reversed(proposals):
            del self._sent[proposal.number]
            proposal.sent_term = 0
            self._waiting.appendleft(proposal)

    def expire_waiting(self, cutoff_s: float) -> list[Proposal]:
        """Remove and return the unsent proposals submitted at or before ``cutoff_s``. They can never be applied."""
        return self._remove(
            [proposal for proposal in self._waiting if proposal.submitted_s <= cutoff_s]
        )

    def expire_sent(self, cutoff_s: float, max_bytes: int = MAX_PENDING_BYTES) -> list[Proposal]:
        """Remove and return the sent proposals submitted at or before ``cutoff_s``. They may still be applied.

        Proposals larger than ``max_bytes`` are kept.
        """
        overdue = [proposal for proposal in self._sent.values() if proposal.submitted_s <= cutoff_s]
        return self._remove([proposal for proposal in overdue if len(proposal.data) <= max_bytes])

    def reject(self, numbers: Sequence[int], term: int) -> list[Proposal]:
        """Remove and return the sent proposals with these numbers, which the leader of ``term`` has rejected.

        A proposal that has been sent to a later leader since then stays, because that leader may log it.
        """
        sent = [self._sent[number] for number in numbers if number in self._sent]
        return self._remove([proposal for proposal in sent if proposal.sent_term == term])

    def _remove(self, proposals: list[Proposal]) -> list[Proposal]:
        if not proposals:
            return proposals
        removed_numbers = {proposal.number for proposal in proposals}
        for proposal in proposals:
            self._sent.pop(proposal.number, None)
            self.size_bytes -= len(proposal.data)
        self._waiting = deque(
            proposal for proposal in self._waiting if proposal.number not in removed_numbers
        )
        return proposals


class ForwardedProposals:
    """Proposals that other processes have sent to this leader. Emptied when its leadership ends."""

    def __init__(self) -> None:
        self._last_numbers: dict[int, int] = {}  # process -> number of its last received proposal
        self._by_origin: dict[Origin, Proposal] = {}

    def clear(self) -> None:
        self._last_numbers.clear()
        self._by_origin.clear()

    def accept_new(self, process: int, rows: Sequence[ProposalRow]) -> list[ProposalRow]:
        """Record and return the rows that were not received before. A follower resends rows after a reconnect."""
        last = self._last_numbers.get(process, 0)
        new_rows = [(number, data) for number, data in rows if number > last]
        if new_rows:
            self._last_numbers[process], _ = new_rows[-1]
        return new_rows

    def add(self, proposal: Proposal) -> None:
        """Keep a proposal until its entry is applied, so that it is not decoded twice."""
        self._by_origin[proposal.origin] = proposal

    def take(self, origin: Origin) -> Proposal | None:
        """Remove and return the proposal with this origin; None if it is unknown."""
        return self._by_origin.pop(origin, None)
