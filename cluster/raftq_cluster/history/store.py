"""The SQL generators that change the history, and those that copy it to a peer. See ``database``.

Two rules hold after every transaction. The store has each row at most once, and counts it once in the statistics (see
``coverage``). And it takes no row that one of its registered deletions matches, wherever the row comes from.
"""

import sqlite3
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from functools import cache
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec import json

from raftq.wire.durations import HOUR_MS
from raftq.wire.history import Selection
from raftq_cluster.history.coverage import EVERYTHING, Coverage, Eviction, Span
from raftq_cluster.history.database import SqlGenerator
from raftq_cluster.history.recorder import Entry
from raftq_cluster.history.rows import ACTION, CANCELLED, EXPIRED, FAILED, FINISHED, RELEASED, Row
from raftq_cluster.history.search import (
    COLUMNS,
    Condition,
    Cursor,
    batch,
    filter_of,
    find,
    in_queue_ranges,
    text_of,
)

BATCH_ROWS: Final = 1_000  # the most that one statement deletes, or sends to a peer
MAX_BATCH_CHARS: Final = 2**19  # of the rows for a peer, apart from the last one
_MAX_INSERTED_ROWS: Final = 256  # in one statement; a power of two
# Of the entries that are turned into rows at once. With PostgreSQL, that blocks the event loop.
_PART_BYTES: Final = 2 * 2**20
_OLDEST_FIRST: Final = "ORDER BY ended, position"
_SIGNIFICANT_BITS: Final = 4  # of the run times in the statistics
_ADD_TO_STATS: Final = (
    "ON CONFLICT (queue, hour, outcome, ran_ms) DO UPDATE SET tasks = stats.tasks + excluded.tasks,"
    " expires = CASE WHEN excluded.expires > stats.expires THEN excluded.expires ELSE stats.expires END"
)


class Batch(NamedTuple):
    """All rows of a span, in the order of their positions, except those that their source has evicted."""

    span: Span
    rows: list[Row]
    evictions: Sequence[Eviction] = ()


class DeletedRows(Selection):
    """What a deletion selects. A stored deletion keeps the rules of its time.

    See ``rules.TEXT_IN_ANY_LAYOUT`` and ``rules.DELETES_WHOLE_WORDS``.
    """

    in_any_layout: bool = False


class Deletion(NamedTuple):
    """An order to delete the selected rows that ended up to ``until``. It is in force at least until ``expires``."""

    id: str
    until: int
    expires: int
    selection: DeletedRows


def coverage() -> SqlGenerator[Coverage]:
    """Return which part of the log the store has."""
    ((text,),) = yield "SELECT coverage FROM raftq.history_coverage", ()
    return json.decode(text, type=Coverage)


def set_coverage(new: Coverage) -> SqlGenerator[None]:
    """Replace the coverage."""
    yield "UPDATE raftq.history_coverage SET coverage = ?", [json.encode(new).decode()]


def last_expiry(pattern: str = "*") -> SqlGenerator[int]:
    """Return when the last row of the queues that a pattern matches expires; 0 if there is none."""
    if pattern == "*":
        ((expires,),) = yield "SELECT max(expires) FROM raftq.history", ()
    else:  # the statistics know it too, and have far fewer rows
        where, parameters = in_queue_ranges([pattern])
        sql = f"SELECT max(expires) FROM raftq.history_stats WHERE {where}"  # noqa: S608 - no client's text
        ((expires,),) = yield sql, parameters
    return expires or 0


# --- adding rows ----------------------------------------------------------------------------------


def add_entries(entries: Sequence[Entry]) -> SqlGenerator[bool]:
    """Add the rows of log entries whose spans meet. Return False if the call must be repeated.

    Log time never goes back. So a row that is newer than the coverage, at a position within it, shows that the log was
    restored from an older copy than the store. The rows from there on describe lost entries, and are deleted first.
    """
    start = size_bytes = 0
    for end, entry in enumerate(entries, 1):
        size_bytes += entry.size_bytes
        if size_bytes >= _PART_BYTES or end == len(entries):
            if not (yield from _add_part(entries[start:end])):
                return False
            start, size_bytes = end, 0
    return True


def _add_part(entries: Sequence[Entry]) -> SqlGenerator[bool]:
    first, last = entries[0].span, entries[-1].span
    rows = [row for entry in entries for row in entry.rows()]
    before = yield from coverage()
    for row in rows if first.after < before.through else ():
        if row.ended > before.until and row.position <= before.through:
            if not (yield from discard(row.position - 1, EVERYTHING.through)):
                return False
            yield from set_coverage(before.rewound(row.position - 1, row.ended))
            break
    yield from add(Batch(Span(first.after, last.through, first.since, last.until), rows))
    return True


def add(batch: Batch) -> SqlGenerator[None]:
    """Add those rows of a batch that the store lacks, unless a deletion matches them."""
    before = yield from coverage()
    rows = batch.rows
    if batch.span.after < before.through:
        rows = [row for row in rows if before.lacks(row.position)]
    if (after := before.with_span(batch.span)) != before:
        yield from set_coverage(after.with_evictions(batch.evictions))
    if not rows:
        return
    yield from _insert(f"raftq.history ({COLUMNS})", rows)
    yield from _insert("raftq.history_stats AS stats", _statistics_of(rows), _ADD_TO_STATS)
    sql = "SELECT id, until, expires, selection FROM raftq.history_deletions WHERE until >= ?"
    times = [row.ended for row in rows]  # restored rows can be out of order
    for id_, until, expires, selection in (yield sql, [min(times)]):
        deletion = Deletion(id_, until, expires, json.decode(selection, type=DeletedRows))
        cursor: Cursor | None = (max(times), rows[-1].position + 1)
        while cursor is not None:
            cursor = yield from _delete_some(deletion, cursor, since=min(times))


def _insert(table: str, rows: Sequence[Sequence[Any]], suffix: str = "") -> SqlGenerator[None]:
    """Insert many rows with each statement, because SQLite's thread waits for the GIL after each one."""
    for chunk in chunks(rows):
        values = ", ".join([f"({', '.join('?' * len(chunk[0]))})"] * len(chunk))
        yield f"INSERT INTO {table} VALUES {values} {suffix}", list(chain.from_iterable(chunk))  # noqa: S608 - constant


def chunks(rows: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Split rows into chunks that fit into one statement, with a parameter for each field.

    Their lengths are powers of two, so that few different statements are prepared.
    """
    start, size = 0, _MAX_INSERTED_ROWS
    while size:
        if start + size <= len(rows) and size * len(rows[0]) <= _max_parameters():
            yield rows[start : start + size]
            start += size
        else:
            size //= 2


@cache
def _max_parameters() -> int:
    """Return SQLite's limit for one statement, which is 999 before version 3.32."""
    with closing(sqlite3.connect(":memory:")) as connection:
        return connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)


def _statistics_of(rows: Sequence[Row]) -> list[tuple[Any, ...]]:
    """Count rows by queue, hour, outcome and rounded run time, for the table ``history_stats``."""
    totals: dict[tuple[str, int, int, int], list[int]] = {}
    # The rows of one log entry are mostly equal in these fields.
    equal_rows = Counter(map(attrgetter("queue", "outcome", "started", "ended", "expires"), rows))
    for (queue, outcome, started, ended, expires), count in equal_rows.items():
        if outcome in (EXPIRED, ACTION):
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


def batch_for_peer(wanted: Span, *, is_complete: bool) -> SqlGenerator[Batch | None]:
    """Return the first rows of a span that the store has without a gap, or None if it has no part of the span.

    With ``is_complete``, a part counts only if no row of it was evicted.
    """
    covered = yield from coverage()
    span = covered.first_part_of(wanted, is_complete=is_complete)
    if span is None:
        return None
    in_span = ("position > ? AND position <= ?", [span.after, span.through])
    if full := (yield from batch([in_span], "ORDER BY position", BATCH_ROWS, MAX_BATCH_CHARS)):
        _, (ended, position) = full
        span = span._replace(through=position, until=ended)
    sql = f"SELECT {COLUMNS} FROM raftq.history WHERE position > ? AND position <= ? ORDER BY position"  # noqa: S608
    rows = list(map(Row._make, (yield sql, [span.after, span.through])))
    evictions = [
        Eviction(prefix, min(through, span.through), min(until, span.until))
        for prefix, through, until in covered.evictions
        if through > span.after
    ]
    return Batch(span, rows, evictions)


# --- replacing rows -------------------------------------------------------------------------------


def discard(after: int, through: int) -> SqlGenerator[bool]:
    """Delete some rows in ``(after, through]`` as if they had never been added. Return whether none are left."""
    in_span = ("position > ? AND position <= ?", [after, through])
    if full := (yield from batch([in_span], "ORDER BY position", BATCH_ROWS)):
        _, (_, through) = full
    where = f"FROM raftq.history WHERE {in_span[0]}"
    if rows := list(map(Row._make, (yield f"SELECT {COLUMNS} {where}", [after, through]))):
        yield f"DELETE {where}", [after, through]
        key = "queue = ? AND hour = ? AND outcome = ? AND ran_ms = ?"
        for *values, tasks, _ in _statistics_of(rows):
            yield f"DELETE FROM raftq.history_stats WHERE tasks <= ? AND {key}", [tasks, *values]  # noqa: S608 - fixed
            yield f"UPDATE raftq.history_stats SET tasks = tasks - ? WHERE {key}", [tasks, *values]  # noqa: S608
    return full is None


def replace_restored(span: Span) -> SqlGenerator[bool]:
    """Discard some rows of an earlier restore. When none are left, open a gap for ``span``, and return True."""
    before = yield from coverage()
    if span.after > before.restored.after:
        if not (yield from discard(EVERYTHING.after, 0)):
            return False
        yield from set_coverage(before.with_restored(span))
    return True


# --- deletions ------------------------------------------------------------------------------------


def register(deletion: Deletion) -> SqlGenerator[None]:
    """Apply a deletion to all rows that are added from now on."""
    row = (*deletion[:3], json.encode(deletion.selection).decode(), 0, 0)
    yield from _insert("raftq.history_deletions", [row], "ON CONFLICT (id) DO NOTHING")


def completed_deletions() -> SqlGenerator[dict[str, int]]:
    """Return the deletions that have been applied to all rows: their ids, and how many records each has removed."""
    rows = yield "SELECT id, deleted FROM raftq.history_deletions WHERE is_done = 1", ()
    return dict(map(tuple, rows))


def continue_deletion(deletion: Deletion, before: Cursor | None) -> SqlGenerator[Cursor | None]:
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


def deleted_records(id_: str) -> SqlGenerator[int]:
    """Return how many records a deletion has removed from this store."""
    rows = yield "SELECT deleted FROM raftq.history_deletions WHERE id = ?", [id_]
    return sum(count for (count,) in rows)


def _delete_some(
    deletion: Deletion, before: Cursor | None, since: int
) -> SqlGenerator[Cursor | None]:
    """Delete all rows of some tasks of which a row matches."""
    selection = deletion.selection
    filter_ = filter_of(selection, text=text_of(selection, in_any_layout=selection.in_any_layout))
    filter_.indexed.append(("ended >= ? AND ended <= ?", [since, deletion.until]))
    rows, cursor = yield from find(filter_, before, _MAX_INSERTED_ROWS)
    records = 0
    for row in {(row.id, row.created, row.queue): row for row in reversed(rows)}.values():
        of_task = "id = ? AND ended <= ? AND created = ? AND queue || '' = ?"
        doomed: Condition = (of_task, [row.id, deletion.until, row.created, row.queue])
        others = (f"{of_task} AND position <> ?", [*doomed[1], row.position])
        if full := (yield from batch([others], _OLDEST_FIRST, BATCH_ROWS)):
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


def delete_expired_rows(now_ms: int) -> SqlGenerator[bool]:
    """Delete some rows whose retention has ended. Return whether there may be more."""
    expired: Condition = ("expires <= ?", [now_ms])
    if full := (yield from batch([expired], "ORDER BY expires", BATCH_ROWS)):
        expired = _first(full[0], expired, "ORDER BY expires")
    yield f"DELETE FROM raftq.history WHERE {expired[0]}", expired[1]  # noqa: S608 - constant
    return full is not None


def delete_expired_rest(
    now_ms: int, retention_ms: int, in_force: Collection[str]
) -> SqlGenerator[None]:
    """Delete expired statistics, expired deletions unless ``in_force``, and gaps older than ``retention_ms``."""
    yield "DELETE FROM raftq.history_stats WHERE expires <= ?", [now_ms]
    for (id_,) in (yield "SELECT id FROM raftq.history_deletions WHERE expires <= ?", [now_ms]):
        if id_ not in in_force:
            yield "DELETE FROM raftq.history_deletions WHERE id = ?", [id_]
    before = yield from coverage()
    if (after := before.without_gaps_before(now_ms - retention_ms)) != before:
        yield from set_coverage(after)


def record_eviction(eviction: Eviction) -> SqlGenerator[None]:
    """Record that rows have been deleted before their retention has ended."""
    yield from set_coverage((yield from coverage()).with_evictions([eviction]))
