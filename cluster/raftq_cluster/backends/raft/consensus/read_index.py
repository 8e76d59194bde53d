"""Linearizable reads without a log entry (ReadIndex, Raft thesis 6.4).

    leader:    notes its commit index and asks its peers; if a majority still follows it, the index is confirmed
    follower:  asks the leader for a confirmed index

A read continues when this node has applied the entry at the confirmed index. All reads that arrive in one turn of the
event loop share one numbered request, called a *question* here. The leader confirms all pending questions together in
a *round*: it sends the round's number with AppendEntries, and waits until a majority has echoed that number.

Each process numbers its questions from a random start. Otherwise a late answer to the node's previous process could
release new reads at an old index.
"""

import asyncio
from collections.abc import Callable
from itertools import chain
from typing import Final

from raftq_cluster.backends.raft.messages import Message, ReadIndexReply, ReadIndexRequest

# A follower repeats an unanswered question after this long, because it may have been lost or reached a former leader.
RETRY_S: Final = 0.2
QUESTIONS_MAX: Final = 10_000  # the most questions that a leader queues for its next round


class ReadIndex:
    """The waiting reads of this node, and those that followers have asked about. ``send`` takes ``(peer, message)``."""

    def __init__(self, send: Callable[[str, Message], bool]) -> None:
        self._send = send
        self.round = 0  # the last round begun in this leadership
        self._new_reads: list[asyncio.Future[None]] = []  # reads that are in no question yet
        self._asked: list[tuple[int, list[asyncio.Future[None]]]] = []  # (question, reads)
        self._rounds: list[tuple[int, int, list[tuple[str, int]]]] = []  # (round, index, questions)
        self._questions: list[tuple[str, int]] = []  # (peer, number), not in a round yet
        self._applying: list[tuple[int, list[asyncio.Future[None]]]] = []  # (index, reads)
        self._last_number = 0
        self._asked_s = 0.0

    @property
    def is_waiting(self) -> bool:
        """Whether any read or question is still waiting for confirmation."""
        return bool(self._new_reads or self._asked or self._questions or self._rounds)

    @property
    def is_applying(self) -> bool:
        """Whether readers of this node wait for an entry to be applied."""
        return bool(self._applying)

    def number_from(self, start: int) -> None:
        """Give the questions the numbers after ``start``. Call this before the first read."""
        self._last_number = start

    def add(self, future: asyncio.Future[None]) -> None:
        """Add a read. ``future`` completes when the read may go ahead."""
        self._new_reads.append(future)

    def on_question(self, peer: str, request: ReadIndexRequest) -> None:
        """Queue a follower's question. If the queue is full, drop it; the follower will ask again."""
        if len(self._questions) < QUESTIONS_MAX:
            self._questions.append((peer, request.number))

    # --- at the leader ------------------------------------------------------------------------

    def begin_round(self, commit: int) -> None:
        """Begin a round for all new reads and questions. ``commit`` must include this leader's no-op entry."""
        self._requeue_unanswered()
        if not (self._new_reads or self._questions):
            return
        self.round += 1
        if self._new_reads:
            self._last_number += 1
            self._asked.append((self._last_number, self._new_reads))
            self._questions.append(("", self._last_number))  # "" stands for this node
            self._new_reads = []
        self._rounds.append((self.round, commit, self._questions))
        self._questions = []

    def confirm(self, heard_round: int) -> None:
        """Answer the questions of all rounds up to ``heard_round``, which a majority has acknowledged."""
        while self._rounds and self._rounds[0][0] <= heard_round:
            _round, index, questions = self._rounds.pop(0)
            for peer, number in questions:
                if peer:
                    self._send(peer, ReadIndexReply(number, index))
                else:
                    self.on_answer(number, index)

    def end_leadership(self) -> None:
        """Drop all rounds and the followers' questions. This node's own reads will ask the next leader."""
        self.round = 0
        self._rounds.clear()
        self._questions.clear()
        self._requeue_unanswered()

    def _requeue_unanswered(self) -> None:
        """Requeue local reads whose question is in no open round, because it was sent to an earlier leader."""
        open_numbers = {
            number for _, _, asked in self._rounds for peer, number in asked if not peer
        }
        for number, waiting in self._asked:
            if number not in open_numbers:
                self._new_reads.extend(waiting)
        self._asked = [item for item in self._asked if item[0] in open_numbers]

    # --- at a follower ------------------------------------------------------------------------

    def ask(self, leader: str, now_s: float) -> None:
        """Send the leader one question for all new reads, and for those that have waited ``RETRY_S`` for an answer."""
        if self._asked and now_s - self._asked_s >= RETRY_S:
            for _, waiting in self._asked:
                self._new_reads.extend(waiting)
            self._asked = []
        self._new_reads = [future for future in self._new_reads if not future.done()]
        if not self._new_reads:
            return
        self._last_number += 1
        if self._send(leader, ReadIndexRequest(self._last_number)):
            self._asked.append((self._last_number, self._new_reads))
            self._asked_s = now_s
            self._new_reads = []

    def on_answer(self, number: int, index: int) -> None:
        """Let the reads of all questions up to ``number`` go ahead once ``index`` is applied."""
        if number > self._last_number:
            return  # an earlier process asked that question
        while self._asked and self._asked[0][0] <= number:
            _, waiting = self._asked.pop(0)
            self._applying.append((index, waiting))

    # --- at both ------------------------------------------------------------------------------

    def release(self, applied: int) -> None:
        """Complete the reads whose confirmed index is at most ``applied``."""
        if not self._applying:
            return
        waiting, self._applying = self._applying, []
        for index, futures in waiting:
            if index > applied:
                self._applying.append((index, futures))
                continue
            for future in futures:
                if not future.done():
                    future.set_result(None)

    def fail(self, error: Exception) -> None:
        """Fail all waiting reads with ``error``, and drop the followers' questions."""
        groups = [self._new_reads]
        groups += [waiting for _, waiting in self._asked]
        groups += [waiting for _, waiting in self._applying]
        for future in chain.from_iterable(groups):
            if not future.done():
                future.set_exception(error)
        self._new_reads, self._asked, self._applying = [], [], []
        self._rounds.clear()
        self._questions.clear()
