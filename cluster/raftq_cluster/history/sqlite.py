"""Keep the history in SQLite: in a file of the data directory, or in memory.

A file has two connections, each with its own thread, so that a long search does not hold up the writes. Commits are not
synced: after a power failure the file is consistent but older, and the log or a peer supplies the rest. For the same
reason, a damaged file is simply deleted.
"""

import asyncio
import logging
import os
import sqlite3
import time
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftq_cluster.backends.api import UNAVAILABLE, BackendError
from raftq_cluster.background import thread_pool
from raftq_cluster.history import eviction, unused_space
from raftq_cluster.history.database import SqlGenerator, T

FILE_NAME: Final = Path("history", "history.sqlite")  # in the data directory
# The same tables as in backends/postgres/sql. Every index of SQLite ends with the row's ``position`` implicitly.
_SCHEMA: Final = f"""
PRAGMA page_size = {unused_space.PAGE_BYTES};
PRAGMA auto_vacuum = INCREMENTAL;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA fullfsync = ON; -- for macOS
PRAGMA secure_delete = ON;
PRAGMA temp_store = MEMORY; -- or each statement copies the pages that it changes to a temporary file
PRAGMA wal_autocheckpoint = 8192; -- several transactions, which change the same pages of the index of ids
PRAGMA journal_size_limit = 8388608;
PRAGMA cache_size = -8192;
BEGIN;
CREATE TABLE IF NOT EXISTS history (
    position INTEGER PRIMARY KEY, ended INTEGER, expires INTEGER, queue TEXT, id TEXT, created INTEGER,
    outcome INTEGER, claims INTEGER, started INTEGER, worker TEXT, error TEXT, key TEXT, value TEXT, result TEXT,
    details TEXT, task_group TEXT, is_workflow INTEGER
);
CREATE INDEX IF NOT EXISTS history_ended ON history (ended);
CREATE INDEX IF NOT EXISTS history_expires ON history (expires);
CREATE INDEX IF NOT EXISTS history_queue ON history (queue, ended);
CREATE INDEX IF NOT EXISTS history_id ON history (id, ended);
CREATE INDEX IF NOT EXISTS history_key ON history (key, ended) WHERE key <> '';
CREATE INDEX IF NOT EXISTS history_outcome ON history (outcome, ended) WHERE outcome > 0;
CREATE INDEX IF NOT EXISTS history_workflows ON history (created, id) WHERE is_workflow > 0;
CREATE TABLE IF NOT EXISTS history_stats (
    queue TEXT, hour INTEGER, outcome INTEGER, ran_ms INTEGER, tasks INTEGER, expires INTEGER,
    PRIMARY KEY (queue, hour, outcome, ran_ms)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS history_deletions (
    id TEXT PRIMARY KEY, until INTEGER, expires INTEGER, selection TEXT, deleted INTEGER, is_done INTEGER
);
CREATE TABLE IF NOT EXISTS history_coverage (coverage TEXT);
INSERT INTO history_coverage SELECT '{{}}' WHERE NOT EXISTS (SELECT * FROM history_coverage);
{eviction.SCHEMA}
COMMIT;
"""  # noqa: S608 - constants
_USED_BYTES: Final = (
    "SELECT (page_count - freelist_count) * page_size"
    " FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
)
_COMPACT: Final = "PRAGMA incremental_vacuum(20000); PRAGMA wal_checkpoint(TRUNCATE);"
# As PostgreSQL's statement timeout. Writes have none, because one that was too slow would fail at each retry.
READ_TIMEOUT_S: Final = 5.0
_DEADLINE_CHECK_STEPS: Final = 200_000  # instructions of SQLite; each check waits for the GIL
_DAMAGED: Final = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_log: Final = logging.getLogger(__name__)


class SqliteDatabase:
    """A :class:`~raftq_cluster.history.database.Database`. It is opened at its first use.

    Args:
        path: the file. With None, the tables are in memory, and generators run in the caller's thread.
        is_read_only: the file is never created, changed or deleted, and reads have no deadline.
    """

    def __init__(self, path: Path | None = None, *, is_read_only: bool = False) -> None:
        self.used_bytes = 0
        self._path = path
        self._is_read_only = is_read_only
        self._writer = _Session(path, None if is_read_only else _SCHEMA)
        self._reader = self._writer if path is None else _Session(path, None)
        self._moving_pages = asyncio.Lock()  # a page must not move to where a purge has been

    async def read(self, generator: SqlGenerator[T]) -> T:
        if self._is_read_only:
            return await self._call(self._reader, partial(_transaction, generator))
        if not self._writer.is_open:  # only the writer creates the tables
            await self._call(self._writer, _do_nothing)
        return await self._call(self._reader, partial(_with_deadline, generator))

    async def write(self, generator: SqlGenerator[T]) -> T:
        # With the lock from the start, a write waits for one of ``raftqd history restore`` instead of failing.
        work = partial(_transaction, self._measured(generator), begin="BEGIN IMMEDIATE")
        return await self._call(self._writer, work)

    async def compact(self) -> None:
        if not self._moving_pages.locked():
            async with self._moving_pages:
                await self._call(
                    self._writer, lambda connection: connection.executescript(_COMPACT)
                )

    async def purge(self) -> None:
        writer, number = self._writer, 0
        async with self._moving_pages:
            while self._path is not None and await self._call(
                writer, partial(writer.clear_unused_space, number)
            ):
                number += 1

    async def seal(self) -> None:
        """Close the file such that it is durable, and can be read without a write-ahead log beside it."""
        await self._reader.close()
        script = "PRAGMA synchronous = FULL; PRAGMA journal_mode = DELETE;"
        await self._call(self._writer, lambda connection: connection.executescript(script))
        await self._writer.close()

    async def close(self) -> None:
        await self._reader.close()
        await self._writer.close()

    def _measured(self, generator: SqlGenerator[T]) -> SqlGenerator[T]:
        result = yield from generator
        ((self.used_bytes,),) = yield _USED_BYTES, ()
        return result

    async def _call(self, session: "_Session", work: Callable[[sqlite3.Connection], T]) -> T:
        try:
            return await session.call(work)
        except (sqlite3.Error, OSError) as error:
            # The lowest byte of an extended error code is the primary one.
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGED and not self._is_read_only:
                _log.error("the job history is damaged, and was deleted: %s", error)
                await self._reader.close()
                await self._writer.close(deletes_file=True)
            raise BackendError(UNAVAILABLE, f"the job history cannot be used: {error}") from error


class _Session:
    """A connection that is opened on demand, and the thread that uses it. Without a ``setup`` script, it only reads."""

    def __init__(self, path: Path | None, setup: str | None) -> None:
        self._path = path
        self._setup = setup
        self._connection: sqlite3.Connection | None = None
        # Closed only after the connection, because closing any descriptor releases all of a process's locks on a file.
        self._descriptor: int | None = None
        self._thread = None if path is None else thread_pool(1, "history")

    @property
    def is_open(self) -> bool:
        return self._connection is not None

    async def call(self, work: Callable[[sqlite3.Connection], T]) -> T:
        return await self._in_thread(lambda: work(self._connection or self._open()))

    async def close(self, *, deletes_file: bool = False) -> None:
        await self._in_thread(partial(self._close, deletes_file=deletes_file))

    def clear_unused_space(self, number: int, connection: sqlite3.Connection) -> bool:
        """See ``unused_space.clear_batch``. Pass this to :meth:`call`."""
        assert self._path is not None
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_RDWR)
        return unused_space.clear_batch(connection, self._descriptor, number)

    async def _in_thread(self, work: Callable[[], T]) -> T:
        if self._thread is None:
            return work()
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _open(self) -> sqlite3.Connection:
        uri = ":memory:" if self._path is None else self._path.absolute().as_uri()
        if self._setup is None:
            uri += "?mode=ro"
        elif self._path is not None:
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
        connection = sqlite3.connect(uri, isolation_level=None, check_same_thread=False, uri=True)
        try:
            connection.executescript(self._setup or "")
        except sqlite3.Error:
            connection.close()
            raise
        if self._path is None:  # nobody stops the node of ``raftq.testing``
            weakref.finalize(self, connection.close)
        self._connection = connection
        return connection

    def _close(self, *, deletes_file: bool) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)
        if deletes_file and self._path is not None:
            for suffix in ("-wal", "-shm", ""):
                Path(f"{self._path}{suffix}").unlink(missing_ok=True)


def _do_nothing(_connection: sqlite3.Connection) -> None:
    """Leave a connection as it is."""


def _with_deadline(generator: SqlGenerator[T], connection: sqlite3.Connection) -> T:
    deadline_s = time.monotonic() + READ_TIMEOUT_S
    connection.set_progress_handler(lambda: time.monotonic() > deadline_s, _DEADLINE_CHECK_STEPS)
    try:
        return _transaction(generator, connection)
    finally:
        connection.set_progress_handler(None, 0)


def _transaction(
    generator: SqlGenerator[T], connection: sqlite3.Connection, begin: str = "BEGIN"
) -> T:
    rows: Sequence[Any] = None  # type: ignore[assignment] # a generator starts with None
    with connection:  # commits, or rolls back
        connection.execute(begin)
        while True:
            try:
                sql, parameters = generator.send(rows)
            except StopIteration as stop:
                result: T = stop.value
                return result
            rows = connection.execute(sql.replace("raftq.", ""), parameters).fetchall()
