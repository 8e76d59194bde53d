"""Delete rows early when the store is too large: the oldest of the prefix that takes the most space.

So a busy team shortens only its own history, until it has no more than the others. Triggers keep
the table ``history_usage`` up to date, whichever statement adds or deletes a row. ``SCHEMA`` has
SQLite's; PostgreSQL's are in its schema.
"""

from typing import Final

from raftq_cluster.history import store
from raftq_cluster.history.coverage import Eviction
from raftq_cluster.history.database import SqlGenerator
from raftq_cluster.history.search import batch

EVICTED_ROWS: Final = 200  # in one transaction
# ``patterns.prefix_of``, and estimates of the bytes of a row with its index entries. "{0}" is the name of the row.
_PREFIX: Final = "substr(ltrim({0}.queue, '/'), 1, instr(ltrim({0}.queue, '/') || '/', '/') - 1)"
_ROW_BYTES: Final = (
    "150 + 2 * length(CAST({0}.queue || {0}.id || {0}.key AS BLOB))"
    " + length(CAST({0}.worker || {0}.error || {0}.value || {0}.result || {0}.details AS BLOB))"
)
_STATS_BYTES: Final = "40 + length(CAST({0}.queue AS BLOB))"


def _triggers(table: str, size: str, position: str) -> str:
    return f"""
CREATE TRIGGER IF NOT EXISTS {table}_added AFTER INSERT ON {table} BEGIN
    INSERT INTO history_usage VALUES ({_PREFIX.format("NEW")}, {size.format("NEW")}, {position})
    ON CONFLICT (prefix) DO UPDATE SET bytes = bytes + excluded.bytes, oldest = min(oldest, excluded.oldest);
END;
CREATE TRIGGER IF NOT EXISTS {table}_deleted AFTER DELETE ON {table} BEGIN
    UPDATE history_usage SET bytes = bytes - ({size.format("OLD")}) WHERE prefix = {_PREFIX.format("OLD")};
END;"""  # noqa: S608 - constants


# No row of a prefix has a position below ``oldest``.
SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS history_usage "  # noqa: S608
    "(prefix TEXT PRIMARY KEY, bytes INTEGER, oldest INTEGER) WITHOUT ROWID;"
    "CREATE TRIGGER IF NOT EXISTS history_unused AFTER UPDATE ON history_usage WHEN NEW.bytes <= 0"
    " BEGIN DELETE FROM history_usage WHERE prefix = NEW.prefix; END;"
    + _triggers("history", _ROW_BYTES, "NEW.position")
    + _triggers("history_stats", _STATS_BYTES, str(2**62))
)
_OF_PREFIX: Final = f"{_PREFIX.format('history')} = ? AND position >= ?"
_ROWS_OF_PREFIX: Final = f"FROM raftq.history WHERE {_OF_PREFIX}"
_DELETE_STATS: Final = (
    "DELETE FROM raftq.history_stats WHERE (queue, hour, outcome, ran_ms)"  # noqa: S608
    " IN (SELECT queue, hour, outcome, ran_ms"
    f" FROM raftq.history_stats AS stats WHERE {_PREFIX.format('stats')} = ? LIMIT {EVICTED_ROWS})"
)


def evict() -> SqlGenerator[bool]:
    """Delete some rows of the largest prefix, or its statistics if it has no rows left.

    Return False if all is empty.
    """
    largest = yield "SELECT prefix, oldest FROM raftq.history_usage ORDER BY bytes DESC LIMIT 1", ()
    if not largest:
        return False
    ((prefix, oldest),) = largest
    full = yield from batch([(_OF_PREFIX, [prefix, oldest])], "ORDER BY position", EVICTED_ROWS)
    sql = f"SELECT position, ended {_ROWS_OF_PREFIX} ORDER BY position LIMIT ?"
    if rows := (yield sql, [prefix, oldest, full[0] if full else EVICTED_ROWS]):
        position, ended = rows[-1]
        yield f"DELETE {_ROWS_OF_PREFIX} AND position <= ?", [prefix, oldest, position]
        yield "UPDATE raftq.history_usage SET oldest = ? WHERE prefix = ?", [position + 1, prefix]
        yield from store.record_eviction(Eviction(prefix, position, ended))
    else:
        yield _DELETE_STATS, [prefix]
    return True
