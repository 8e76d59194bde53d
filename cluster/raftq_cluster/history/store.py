"""The programs that change the history, and those that copy it to a peer. See ``database``.

Two rules hold after every transaction. The store has each row at most once, and counts it once in the statistics (see
``coverage``). And it takes no row that one of its registered deletions matches, wherever the row comes from.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec import json

from raftq.wire.durations import HOUR_MS
from raftq.wire.history import Selection
from raftq_cluster.history.coverage import Coverage, Span
from raftq_cluster.history.database import Program
from raftq_cluster.history.recorder import Entry
from raftq_cluster.history.rows import CANCELLED, EXPIRED, FAILED, FINISHED, RELEASED, Row, rows_of
from raftq_cluster.history.search import (
    COLUMNS,
    Condition,
    Cursor,
    filter_of,
    find,
    in_queue_ranges,
    portion,
)

PORTION_ROWS: Final = 1_000  # the most that one statement deletes, or sends to a peer
MAX_BATCH_CHARS: Final = 2**19  # of the rows for a peer, apart from the last one
_MAX_INSERTED_ROWS: Final = 256  # in one statement; a power of two
_OLDEST_FIRST: Final = "ORDER BY ended, position"
_SIGNIFICANT_BITS: Final = 4  # of the run times in the statistics
_ADD_TO_STATS: Final = (
    "ON CONFLICT (queue, hour, outcome, ran_ms) DO UPDATE SET tasks = stats.tasks + excluded.tasks,"
    " expires = CASE WHEN excluded.expires > stats.expires THEN excluded.expires ELSE stats.expires END"
)


class Batch(NamedTuple):
    """All rows of a span, in the order of their positions."""

    span: Span
    rows: list[Row]


class Deletion(NamedTuple):
    """An order to delete the selected rows that ended up to ``until``. No such row outlives ``expires``."""

    id: str
    until: int
    expires: int
    selection: Selection


def coverage() -> Program[Coverage]:
    """Return which part of the log the store has."""
    ((text,),) = yield "SELECT coverage FROM raftq.history_coverage", ()
    return json.decode(text, type=Coverage)


def _set_coverage(new: Coverage) -> Program[None]:
    yield "UPDATE raftq.history_coverage SET coverage = ?", [json.encode(new).decode()]


def last_expiry(pattern: str = "*") -> Program[int]:
    """Return when the last row of the queues that a pattern matches expires; 0 if there is none."""
    if pattern == "*":
        ((expires,),) = yield "SELECT max(expires) FROM raftq.history", ()
    else:  # the statistics know it too, and have far fewer rows
        where, parameters = in_queue_ranges([pattern])
        sql = f"SELECT max(expires) FROM raftq.history_stats WHERE {where}"  # noqa: S608 - no client's text
        ((expires,),) = yield sql, parameters
    return expires or 0


# --- adding rows ----------------------------------------------------------------------------------


def add_entries(entries: Sequence[Entry]) -> Program[None]:
    """Add the rows of log entries whose spans meet."""
    first, last = entries[0].span, entries[-1].span
    rows = [
        row for entry in entries for row in rows_of(entry.log_index, entry.span.until, entry.marks)
    ]
    yield from add(Batch(Span(first.after, last.through, first.since, last.until), rows))


def add(batch: Batch) -> Program[None]:
    """Add those rows of a batch that the store lacks, unless a deletion matches them."""
    before = yield from coverage()
    rows = batch.rows
    if batch.span.after < before.through:
        rows = [row for row in rows if before.lacks(row.position)]
    if (after := before.with_span(batch.span)) != before:
        yield from _set_coverage(after)
    if not rows:
        return
    yield from _insert(f"raftq.history ({COLUMNS})", rows)
    yield from _insert("raftq.history_stats AS stats", _statistics_of(rows), _ADD_TO_STATS)
    sql = "SELECT id, until, expires, selection FROM raftq.history_deletions WHERE until >= ?"
    for id_, until, expires, selection in (yield sql, [rows[0].ended]):
        deletion = Deletion(id_, until, expires, json.decode(selection, type=Selection))
        cursor: Cursor | None = (rows[-1].ended, rows[-1].position + 1)
        while cursor is not None:
            cursor = yield from _delete_some(deletion, cursor, since=rows[0].ended)


def _insert(table: str, rows: Sequence[Sequence[Any]], suffix: str = "") -> Program[None]:
    """Insert many rows with each statement, because SQLite's thread waits for the GIL after each one."""
    for chunk in _chunks(rows):
        values = ", ".join([f"({', '.join('?' * len(chunk[0]))})"] * len(chunk))
        yield f"INSERT INTO {table} VALUES {values} {suffix}", list(chain.from_iterable(chunk))  # noqa: S608 - constants


def _chunks(rows: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Split rows into chunks whose lengths are powers of two, so that few different statements are prepared."""
    start, size = 0, _MAX_INSERTED_ROWS
    while size:
        if start + size <= len(rows):
            yield rows[start : start + size]
            start += size
        else:
            size //= 2


def _statistics_of(rows: Sequence[Row]) -> list[tuple[Any, ...]]:
    """Count rows by queue, hour, outcome and rounded run time, for the table ``history_stats``."""
    totals: dict[tuple[str, int, int, int], list[int]] = {}
    # The rows of one log entry are mostly equal in these fields.
    equal_rows = Counter(map(attrgetter("queue", "outcome", "started", "ended", "expires"), rows))
    for (queue, outcome, started, ended, expires), count in equal_rows.items():
        if outcome == EXPIRED:
            continue
        ran_ms = -1
        if started and outcome in (FINISHED, FAILED, RELEASED):
            ran_ms = ended - started
            if (shift := ran_ms.bit_length() - _SIGNIFICANT_BITS) > 0:
                ran_ms = (ran_ms >> shift << shift) + (1 << shift - 1)  # the middle of its bucket
        total = totals.setdefault((queue, ended - ended % HOUR_MS, outcome, ran_ms), [0, 0])
        total[0] += count
        total[1] = max(total[1], expires)
    return [(*key, *total) for key, total in totals.items()]


def batch_for_peer(wanted: Span) -> Program[Batch | None]:
    """Return the first rows of a span that the store has without a gap, or None if it has no part of the span."""
    span = (yield from coverage()).first_part_of(wanted)
    if span is None:
        return None
    in_span = ("position > ? AND position <= ?", [span.after, span.through])
    if full := (yield from portion([in_span], "ORDER BY position", PORTION_ROWS, MAX_BATCH_CHARS)):
        _, (ended, position) = full
        span = span._replace(through=position, until=ended)
    sql = f"SELECT {COLUMNS} FROM raftq.history WHERE position > ? AND position <= ? ORDER BY position"  # noqa: S608
    return Batch(span, list(map(Row._make, (yield sql, [span.after, span.through]))))


# --- deletions ------------------------------------------------------------------------------------


def register(deletion: Deletion) -> Program[None]:
    """Apply a deletion to all rows that are added from now on."""
    row = (*deletion[:3], json.encode(deletion.selection).decode(), 0, 0)
    yield from _insert("raftq.history_deletions", [row], "ON CONFLICT (id) DO NOTHING")


def completed_deletions() -> Program[set[str]]:
    """Return the ids of the deletions that have been applied to all rows."""
    rows = yield "SELECT id FROM raftq.history_deletions WHERE is_done = 1", ()
    return {id_ for (id_,) in rows}


def continue_deletion(deletion: Deletion, before: Cursor | None) -> Program[Cursor | None]:
    """Apply a deletion to some rows before a cursor. Return the next cursor, or None when it is done."""
    state = yield "SELECT is_done FROM raftq.history_deletions WHERE id = ?", [deletion.id]
    if not state:
        yield from register(deletion)
    elif state[0][0]:
        return None
    cursor = yield from _delete_some(deletion, before if state else None, since=0)
    if cursor is None:
        yield "UPDATE raftq.history_deletions SET is_done = 1 WHERE id = ?", [deletion.id]
    return cursor


def deleted_records(id_: str) -> Program[int]:
    """Return how many records a deletion has removed from this store."""
    rows = yield "SELECT deleted FROM raftq.history_deletions WHERE id = ?", [id_]
    return sum(count for (count,) in rows)


def _delete_some(deletion: Deletion, before: Cursor | None, since: int) -> Program[Cursor | None]:
    """Delete all rows of some tasks of which a row matches."""
    filter_ = filter_of(deletion.selection)
    filter_.indexed.append(("ended >= ? AND ended <= ?", [since, deletion.until]))
    rows, cursor = yield from find(filter_, before, _MAX_INSERTED_ROWS)
    records = 0
    for row in {(row.id, row.created, row.queue): row for row in reversed(rows)}.values():
        of_task = "id = ? AND ended <= ? AND created = ? AND queue || '' = ?"
        doomed: Condition = (of_task, [row.id, deletion.until, row.created, row.queue])
        others = (f"{of_task} AND position <> ?", [*doomed[1], row.position])
        if full := (yield from portion([others], _OLDEST_FIRST, PORTION_ROWS)):
            # The task has too many attempts for one statement. The matching row stays, so it is found again.
            doomed = _first(full[0], others, _OLDEST_FIRST)
            cursor = (rows[0].ended, rows[0].position + 1)
        where = f"FROM raftq.history WHERE {doomed[0]}"
        ((count,),) = yield f"SELECT count(*) {where} AND outcome + 0 <= {CANCELLED}", doomed[1]
        yield f"DELETE {where}", doomed[1]
        records += count
        if full:
            break
    if records:
        sql = "UPDATE raftq.history_deletions SET deleted = deleted + ? WHERE id = ?"
        yield sql, [records, deletion.id]
    return cursor


def _first(count: int, condition: Condition, order: str) -> Condition:
    """Return the condition that only the first rows meet of those that meet another."""
    where, parameters = condition
    rows = f"SELECT position FROM raftq.history WHERE {where} {order} LIMIT ?"  # noqa: S608 - no client's text
    return f"position IN ({rows})", [*parameters, count]


# --- retention ------------------------------------------------------------------------------------


def delete_expired_rows(now_ms: int) -> Program[bool]:
    """Delete some rows whose retention has ended. Return whether there may be more."""
    expired: Condition = ("expires <= ?", [now_ms])
    if full := (yield from portion([expired], "ORDER BY expires", PORTION_ROWS)):
        expired = _first(full[0], expired, "ORDER BY expires")
    yield f"DELETE FROM raftq.history WHERE {expired[0]}", expired[1]  # noqa: S608 - constant
    return full is not None


def delete_expired_rest(now_ms: int, retention_ms: int) -> Program[None]:
    """Delete the statistics and deletions that have expired, and the gaps that are older than ``retention_ms``."""
    yield "DELETE FROM raftq.history_stats WHERE expires <= ?", [now_ms]
    yield "DELETE FROM raftq.history_deletions WHERE expires <= ?", [now_ms]
    before = yield from coverage()
    if (after := before.without_gaps_before(now_ms - retention_ms)) != before:
        yield from _set_coverage(after)


def record_eviction(position: int, ended: int) -> Program[None]:
    """Record that rows up to a position have been deleted before their retention has ended."""
    before = yield from coverage()
    through, until = max(position, before.evicted.through), max(ended, before.evicted.until)
    yield from _set_coverage(before.with_eviction(through, until))
