"""Linearizable reads without a log entry (ReadIndex, Raft thesis 6.4).

    leader:    notes its commit index and asks its peers; if a majority still follows it, the index is confirmed
    follower:  asks the leader for a confirmed index

A read continues when this node has applied the entry at the confirmed index. All reads that arrive in one iteration of
the event loop share one numbered request. The leader confirms all pending requests together in a round: it sends the
round's number with AppendEntries, and waits until a majority has echoed that number.

A read is a future, which moves through three lists:

1. In ``_new_reads``, it waits to be included in a request.
2. In ``_asked``, it waits for the leader to confirm that request.
3. In ``_applying``, it waits until the confirmed index is applied.

The leader sends requests to itself, so its own reads take the same path.

Each process numbers its requests from a random start. Otherwise, after a restart, a late reply to an old request could
match a new request's number, and let its reads return stale data.
"""

import asyncio
from collections.abc import Callable
from itertools import chain
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.messages import (
    Message,
    ReadIndexInTerm,
    ReadIndexReply,
)

# A follower retries after this long without a reply, because its request may have been lost or sent to a former leader.
RETRY_S: Final = 0.2
MAX_READ_REQUESTS: Final = 10_000  # the most requests that a leader queues for its next round
# Used in place of a peer id in the requests that the leader makes for its own reads.
_THIS_NODE: Final = ""


class _ReadRequest(NamedTuple):
    peer: str
    number: int


class _Round(NamedTuple):
    number: int
    read_index: int  # of these requests, as of the beginning of the round
    requests: list[_ReadRequest]


class _AskedReads(NamedTuple):
    number: int  # the number of the request that covers these reads
    reads: list[asyncio.Future[None]]


class _ConfirmedReads(NamedTuple):
    read_index: int
    reads: list[asyncio.Future[None]]


class ReadIndex:
    """Tracks the reads that await the leader's confirmation: local reads, and followers' requests.

    ``send`` takes ``(peer, message)`` and returns false if the message cannot be sent.
    """

    def __init__(self, send: Callable[[str, Message], bool]) -> None:
        self._send = send
        # This node's reads.
        self._new_reads: list[asyncio.Future[None]] = []
        self._asked: list[_AskedReads] = []  # oldest first
        self._applying: list[_ConfirmedReads] = []
        self._last_number = 0  # the number of this node's last request
        self._asked_s = 0.0  # when a request was last sent to a leader
        # Leader state.
        # The number of the latest confirmation round. It restarts at 0 each time this node loses the leadership.
        self.round = 0
        # The requests that the next confirmation round will cover.
        self._requests: list[_ReadRequest] = []
        # The rounds that a majority has not acknowledged yet, oldest first.
        self._rounds: list[_Round] = []

    @property
    def is_waiting(self) -> bool:
        """Whether any read or request is still waiting for confirmation."""
        return bool(self._new_reads or self._asked or self._requests or self._rounds)

    @property
    def is_applying(self) -> bool:
        """Whether readers of this node wait for an entry to be applied."""
        return bool(self._applying)

    def number_from(self, start: int) -> None:
        """Number this node's requests from ``start + 1`` on. Call this before the first read."""
        self._last_number = start

    def add(self, future: asyncio.Future[None]) -> None:
        """Add a read. ``future`` completes when the read may proceed."""
        self._new_reads.append(future)

    # --- at the leader ------------------------------------------------------------------------

    def on_request(self, peer: str, number: int) -> None:
        """Queue a follower's request. If the queue is full, drop it; the follower will ask again."""
        if len(self._requests) < MAX_READ_REQUESTS:
            self._requests.append(_ReadRequest(peer, number))

    def begin_round(self, read_index: int) -> None:
        """Begin a round of confirming this node's leadership, for all new reads and requests.

        The commit index must have reached the no-op entry that began this leader's term.
        """
        self._requeue_unconfirmed()
        if not (self._new_reads or self._requests):
            return
        self.round += 1
        if self._new_reads:
            self._last_number += 1
            self._asked.append(_AskedReads(self._last_number, self._new_reads))
            self._requests.append(_ReadRequest(_THIS_NODE, self._last_number))
            self._new_reads = []
        self._rounds.append(_Round(self.round, read_index, self._requests))
        self._requests = []

    def confirm(self, heard_round: int) -> None:
        """Reply to the requests of all rounds up to ``heard_round``, which a majority has acknowledged."""
        while self._rounds and self._rounds[0].number <= heard_round:
            confirmed = self._rounds.pop(0)
            for peer, number in confirmed.requests:
                if peer == _THIS_NODE:
                    self.on_response(number, confirmed.read_index)
                else:
                    self._send(peer, ReadIndexReply(number, confirmed.read_index))

    def end_leadership(self) -> None:
        """Drop all rounds and the followers' requests. This node's own reads will ask the next leader."""
        self.round = 0
        self._rounds.clear()
        self._requests.clear()
        self._requeue_unconfirmed()

    def _requeue_unconfirmed(self) -> None:
        """Requeue the local reads that were sent to an earlier leader, so that they are requested again.

        A request that this node has sent to itself, as the current leader, is listed in ``_rounds``. So any other
        request in ``_asked`` went to an earlier leader.
        """
        open_numbers = {
            request.number
            for round_ in self._rounds
            for request in round_.requests
            if request.peer == _THIS_NODE
        }
        for asked in self._asked:
            if asked.number not in open_numbers:
                self._new_reads.extend(asked.reads)
        self._asked = [asked for asked in self._asked if asked.number in open_numbers]

    # --- at a follower ------------------------------------------------------------------------

    def ask(self, leader: str, now_s: float, term: int) -> None:
        """Send the leader one request for all new reads, or a retry after ``RETRY_S`` without a reply.

        A stream of new reads postpones that retry. This is harmless, because a reply also covers all earlier requests.
        The request names ``term``, this node's current one.
        """
        is_retry = False
        if self._asked and now_s - self._asked_s >= RETRY_S:
            # Retry only if a read is still waiting. Such reads stay in ``_asked`` under their original request numbers,
            # so that a late reply to the original request still confirms them.
            self._drop_cancelled()
            is_retry = bool(self._asked)
        self._new_reads = [future for future in self._new_reads if not future.done()]
        if not (self._new_reads or is_retry):
            return
        number = self._last_number = self._last_number + 1
        if self._send(leader, ReadIndexInTerm(number, term)):
            self._asked_s = now_s
            if self._new_reads:
                self._asked.append(_AskedReads(self._last_number, self._new_reads))
                self._new_reads = []

    def _drop_cancelled(self) -> None:
        """Forget the requests for which no read waits any more."""
        self._asked = [
            asked for asked in self._asked if [read for read in asked.reads if not read.done()]
        ]

    # --- at both ------------------------------------------------------------------------------

    def on_response(self, number: int, index: int) -> None:
        """Let the reads of all requests up to ``number`` proceed once ``index`` is applied."""
        if number > self._last_number:
            # Ignore a reply to a request that this node sent before it restarted.
            return
        while self._asked and self._asked[0].number <= number:
            self._applying.append(_ConfirmedReads(index, self._asked.pop(0).reads))

    def ask_again(self, commit: int) -> None:
        """Ask a new leader about the reads that wait for an index above ``commit``, which its log may never reach.

        That includes the unconfirmed reads, because a late reply of the previous leader could name such an index.
        """
        self._requeue_unconfirmed()
        for confirmed in self._applying:
            if confirmed.read_index > commit:
                self._new_reads += confirmed.reads
        self._applying = [read for read in self._applying if read.read_index <= commit]

    def release(self, applied: int) -> None:
        """Complete the reads whose confirmed index is at most ``applied``."""
        if not self._applying:
            return
        waiting, self._applying = self._applying, []
        for confirmed in waiting:
            if confirmed.read_index > applied:
                self._applying.append(confirmed)
                continue
            for future in confirmed.reads:
                if not future.done():
                    future.set_result(None)

    def fail(self, error: Exception) -> None:
        """Fail all waiting reads with ``error``, and drop the followers' requests."""
        groups = [self._new_reads]
        groups += [asked.reads for asked in self._asked]
        groups += [confirmed.reads for confirmed in self._applying]
        for future in chain.from_iterable(groups):
            if not future.done():
                future.set_exception(error)
        self._new_reads = []
        self._asked = []
        self._applying = []
        self._rounds.clear()
        self._requests.clear()
