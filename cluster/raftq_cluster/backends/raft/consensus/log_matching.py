"""Find out which entries of an AppendEntries message are new to this log. Pure: reads the log, changes nothing.

A follower may truncate its log only at an entry that conflicts with the leader's. PySyncObj instead truncates
everything after each message's ``prev_index``. With that rule, a heartbeat or a late duplicate would remove
acknowledged entries.

Source: Raft, figure 2 (AppendEntries, receiver 2 to 5), and 5.3 for the index in a rejection.
"""

from typing import NamedTuple

from raftq_cluster.backends.raft.messages import AppendEntries, LogRow
from raftq_cluster.backends.raft.storage.memory_log import MemoryLog
from raftq_cluster.backends.raft.transport.api import PeerError


class LostCommitsError(Exception):
    """The leader's log lacks a committed entry. Raft rules that out, unless a disk has lost synced writes."""


class AppendCheck(NamedTuple):
    """The result of comparing an AppendEntries message with the log. ``next`` is 0 if the two match."""

    verified: int  # the log matches the leader's up to this index once ``rows`` are appended
    next: int  # on a mismatch, the index from which the leader should retry; otherwise 0
    prev_index: int = 0  # the index of the entry before ``rows``
    # The entries to append. The first of them is missing from the log or conflicts with it.
    rows: tuple[LogRow, ...] = ()


def check_append(log: MemoryLog, commit: int, append: AppendEntries) -> AppendCheck:
    """Compare an AppendEntries message of the current leader with the log. ``commit`` is this node's commit index.

    Raises:
        PeerError: the terms of the entries decrease, or exceed the term of the message.
        LostCommitsError: the message contradicts a committed entry.
    """
    _check_terms(append)
    prev_index = append.prev_index
    rows = append.rows
    if prev_index > log.last_index:
        return AppendCheck(verified=0, next=log.last_index + 1)
    if prev_index <= commit:
        _check_committed(log, min(commit, prev_index + len(rows)), append)
    if prev_index > commit and log.term_at(prev_index) != append.prev_term:
        return AppendCheck(verified=0, next=_start_of_term(log, prev_index, commit))
    first_sent, last_sent = prev_index + 1, prev_index + len(rows)
    first_new = max(prev_index, commit) + 1
    while first_new <= last_sent and first_new <= log.last_index:
        sent_term, _command = rows[first_new - first_sent]
        if log.term_at(first_new) != sent_term:
            break
        first_new += 1
    if first_new > last_sent:
        return AppendCheck(verified=last_sent, next=0)
    return AppendCheck(
        verified=last_sent,
        next=0,
        prev_index=first_new - 1,
        rows=rows[first_new - first_sent :],
    )


def _check_committed(log: MemoryLog, index: int, append: AppendEntries) -> None:
    """Raise ``LostCommitsError`` if the leader has a different term for the committed entry ``index``.

    One comparison is enough: if the terms are equal, so are all earlier entries (Raft, 5.3).
    """
    offset = index - append.prev_index
    term = append.rows[offset - 1][0] if offset else append.prev_term
    # If this node has compacted the entry, it no longer knows the entry's term. But terms never decrease, so the
    # leader's ``term`` is certainly different if it exceeds ``base_term``, the term of the last compacted entry.
    if term > log.base_term if index < log.base_index else term != log.term_at(index):
        raise LostCommitsError(
            f"the leader of term {append.term} lacks entry {index}, which this node has committed"
        )


def _start_of_term(log: MemoryLog, index: int, commit: int) -> int:
    """Return the first uncommitted index of the conflicting term, so that the leader can skip the whole term."""
    term = log.term_at(index)
    while index - 1 > commit and log.term_at(index - 1) == term:
        index -= 1
    return index


def _check_terms(append: AppendEntries) -> None:
    previous_term = append.prev_term
    for term, _command in append.rows:
        if not previous_term <= term <= append.term:
            raise PeerError("the terms in an append are out of order")
        previous_term = term
