"""Keep one node's history: write its events, fill gaps, purge erased records, and enforce retention and size."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final

from raftq.wire.durations import DAY_MS
from raftq.wire.history import DEFAULT_HISTORY_MS
from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.backends.api import UNKNOWN, Backend, BackendError
from raftq_cluster.backends.lasting_failure import LastingFailure, warnings_of
from raftq_cluster.background import start_task
from raftq_cluster.core.queries import AllSettings, Time
from raftq_cluster.core.tables.history import HistoryEvent
from raftq_cluster.history import eviction, store
from raftq_cluster.history.database import Database, SqlGenerator, T
from raftq_cluster.history.deletions import EVERY_QUEUE, Deletions, Order, Space, overlap
from raftq_cluster.history.ownership import OwnedDatabase
from raftq_cluster.history.peers import (
    CALL,
    Peers,
    answer,
    fill_gaps,
    learn_of_restore,
    purged_by_all,
)
from raftq_cluster.history.purging import Purging
from raftq_cluster.history.recorder import BATCH_BYTES, Entry, Recorder
from raftq_cluster.history.sqlite import SqliteDatabase
from raftq_cluster.history.stored_values import rows_on_disk, with_values

WRITE_INTERVAL_S: Final = 0.5  # a full batch is written at once
# A write is postponed while the buffer grows by this much in each interval, but only for so many intervals.
BUSY_BYTES: Final = 256 * 2**10
MAX_INTERVALS: Final = 10
FLUSH_S: Final = 3.0  # how long a snapshot waits for a write
REPAIR_INTERVAL_S: Final = 2.0  # between checks for new deletions and for gaps
REPAIR_TRANSACTIONS: Final = 200  # for deletions, before the gaps are filled
EXPIRY_INTERVAL_S: Final = 60.0
MAX_MEMORY_BYTES: Final = 64 * 2**20  # the size limit of a history without a disk
_QUICK_JOURNAL_BYTES: Final = 64 * 2**10  # in one write
_FAILURES: Final = {  # by background job
    "write": "new jobs may be missing from the history",
    "repair": "the job history cannot be repaired",
    "purge": "the job history cannot be purged",
    "expire": "old records of the job history cannot be deleted",
}
_log: Final = logging.getLogger(__name__)


class History:
    """The job history of a node. Its coroutines raise ``BackendError`` if the backend or the database fails.

    Without :meth:`start` it does no background work, and writes only before a read.

    Args:
        backend: applies the log. Pass what it reports to :meth:`restart` and :meth:`record_history`.
        database: has the tables. Default: SQLite in memory.
        max_bytes: above this size, the oldest rows of the largest prefix are deleted.
        disk_reserve_bytes: the oldest rows are also deleted while the backend has less free disk space than this.
    """

    def __init__(
        self,
        backend: Backend,
        database: Database | None = None,
        max_bytes: int = MAX_MEMORY_BYTES,
        disk_reserve_bytes: int = 0,
    ) -> None:
        self._backend = backend
        self._database = OwnedDatabase(
            database or SqliteDatabase(), lambda: backend.status().cluster_id
        )
        self._max_bytes = max_bytes
        self._disk_reserve_bytes = disk_reserve_bytes
        self._recorder = Recorder()
        self._deletions = Deletions(backend, self._database)
        self._purging = Purging(backend, self._database)
        self._rounds = count()  # of repairs
        self._writing = asyncio.Lock()
        self._has_batch = asyncio.Event()
        self._next_write = asyncio.Event()  # set when the next background write has ended
        self._tasks: list[asyncio.Task[None]] = []
        self._failures = {job: LastingFailure(what) for job, what in _FAILURES.items()}

    def restart(self, index: int, now_ms: int) -> None:
        """See ``EventListener.restart``."""
        self._recorder.restart(index, now_ms)

    def record_history(self, index: int, now_ms: int, events: Sequence[HistoryEvent]) -> None:
        """See ``EventListener.record_history``."""
        try:
            self._add(index, now_ms, events)
        except Exception:  # noqa: BLE001 - the history must never stop a node
            _log.exception("the job history skips the log entry %d", index)
            self._recorder.restart(index, now_ms)  # which leaves a gap

    def _add(self, index: int, now_ms: int, events: Sequence[HistoryEvent]) -> None:
        events = self._recorder.within_quotas(events)
        on_disk = rows_on_disk(events)
        loading = None
        if on_disk:  # ask now, because the file of a deleted task does not stay
            loaded = asyncio.ensure_future(self._backend.load_values(on_disk))
            loading = asyncio.create_task(with_values(events, loaded))
        self._recorder.add(index, now_ms, events, loading)
        if self._recorder.size_bytes >= BATCH_BYTES:
            self._has_batch.set()

    # --- for clients --------------------------------------------------------------------------

    async def read(self, generator: SqlGenerator[T], patterns: Sequence[str] = EVERY_QUEUE) -> T:
        """Run an SQL generator on a store that reflects every task and deletion that was acknowledged before this call.

        The generator must return no rows of queues that none of the patterns matches: their deletions may be pending.
        """
        deletions = await self._deletions.current()
        await self.write()
        await self._deletions.apply(deletions, patterns)
        return await self._database.read(generator)

    async def delete(
        self, selections: Mapping[str, store.DeletedRows], key: str, tenant: str, space: Space
    ) -> int:
        """Delete records on all nodes, under new unique ids and an idempotency key. Return how many this node had."""
        orders, patterns = {}, [selection.queue or "*" for selection in selections.values()]
        for id_, pattern in zip(selections, patterns, strict=True):
            last_expiry = await self.read(store.last_expiry(pattern), patterns=())
            expires = await self._end_of_retention(last_expiry, pattern) + DAY_MS
            orders[id_] = Order(selections[id_], expires)
        ids = await self._deletions.add(orders, key, tenant, space)
        try:
            return sum([await self.read(store.deleted_records(id_), patterns) for id_ in ids])
        except BackendError as error:  # ``unavailable`` would say that nothing is deleted
            detail = (
                f"the deletion is replicated, but this node has not finished it: {error.detail}"
            )
            raise BackendError(UNKNOWN, detail) from error

    def warnings(self) -> Iterator[str]:
        """Yield a warning if a background job fails, or erased records are overdue."""
        yield from self._purging.warnings()
        if self._database.refusal:
            yield self._database.refusal
            return
        write, *others = self._failures.values()
        if write.message and self._recorder.has_events():
            yield write.message
        if self._backend.status().ready:  # otherwise they only repeat the outage
            yield from warnings_of(*others)

    # --- background work ----------------------------------------------------------------------

    async def start(self, peers: Peers | None = None) -> None:
        """Start the background work. The backend must have started."""
        if peers is not None:
            peers.serve_peers(CALL, self.serve_peer)
            with suppress(BackendError):  # open the files before clients can use up the descriptors
                await self._database.read(store.coverage())
        jobs: dict[str, tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[object]]]] = {
            "write": (self._write_batch, self._wait_for_batch),
            "repair": (partial(self.repair, peers), partial(asyncio.sleep, REPAIR_INTERVAL_S)),
            "purge": (self.purge, partial(asyncio.sleep, REPAIR_INTERVAL_S)),
            "expire": (partial(self.expire, peers), partial(asyncio.sleep, EXPIRY_INTERVAL_S)),
        }
        self._tasks = [
            start_task(self._repeat(name, *job), name=f"history {name}")
            for name, job in jobs.items()
        ]

    async def stop(self) -> None:
        """Write the remaining events, and close the database. Call this after the backend has stopped."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if tasks and not self._failures["write"].message:
            with suppress(BackendError):  # the next start finds a gap
                await self.write()
        await self._database.close()

    async def _repeat(
        self, name: str, job: Callable[[], Awaitable[None]], pause: Callable[[], Awaitable[object]]
    ) -> None:
        failure = self._failures[name]
        while True:
            await pause()
            try:
                await job()
            except BackendError as error:  # a backend that is unavailable logs that itself
                failure.note(error, logging.INFO)
            except Exception as error:  # noqa: BLE001 - the history must never stop a node
                failure.note_bug(error)
            else:
                failure.clear()
                continue
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def _wait_for_batch(self) -> None:
        """Wait until a write is due.

        Jobs end in another order than that of their ids, so a transaction rewrites most pages of a
        backlog's part of that index, however few rows it adds. A busy node therefore collects a
        full batch (``scripts/bench job-writes``).
        """
        recorder, size_bytes = self._recorder, 0
        for _ in range(MAX_INTERVALS):
            with suppress(TimeoutError):
                async with asyncio.timeout(WRITE_INTERVAL_S):
                    await self._has_batch.wait()
                break
            if recorder.size_bytes < size_bytes + BUSY_BYTES:
                break
            size_bytes = recorder.size_bytes
        self._has_batch.clear()

    async def _write_batch(self) -> None:
        this_write, self._next_write = self._next_write, asyncio.Event()
        try:
            await self.write()
        finally:
            this_write.set()

    async def flush(self) -> None:
        """Have the background task write at once, and wait up to ``FLUSH_S`` for it. Raises nothing."""
        if self._tasks:
            self._has_batch.set()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._next_write.wait(), FLUSH_S)

    async def write(self) -> None:
        """Write the events of all entries that have been applied."""
        now = await self._backend.read(Time(), stale=True)
        self._recorder.add(now.index, now.value)  # covers the last entries, if they had no events
        async with self._writing:
            is_behind = True
            while is_behind and self._recorder:
                entries = self._recorder.take()
                try:
                    loaded = await _with_timelines([await _loaded(entry) for entry in entries])
                    while not await self._database.write(store.add_entries(loaded)):
                        pass
                except (BackendError, asyncio.CancelledError):
                    self._recorder.put_back(entries)
                    raise
                is_behind = entries[-1].log_index < now.index
            await self._evict()

    async def _evict(self) -> None:
        """Delete the oldest rows while the store is too large, so that it never takes the space of tasks."""
        database = self._database
        missing_bytes = max(0, self._disk_reserve_bytes - self._backend.load().disk_free_bytes)
        max_bytes = max(0, min(self._max_bytes, database.used_bytes - missing_bytes))
        has_evicted = False
        while database.used_bytes > max_bytes:
            if not await database.write(eviction.evict()):
                break
            has_evicted = True
        if has_evicted and missing_bytes:
            await database.compact()

    async def expire(self, peers: Peers | None = None) -> None:
        """Delete what has outlived its retention."""
        now_ms = self._backend.now_ms()
        while await self._database.write(store.delete_expired_rows(now_ms)):
            pass
        last_expiry = await self._database.read(store.last_expiry())
        gap_age_ms = await self._end_of_retention(last_expiry) - now_ms
        in_force = {doc.id for doc in await self._deletions.current(stale=True)}
        await self._database.write(store.delete_expired_rest(now_ms, gap_age_ms, in_force))
        await self._database.compact()
        await self._deletions.remove_expired(now_ms, partial(self._purged_by_all, peers))

    async def _purged_by_all(self, peers: Peers | None, ids: list[str]) -> list[str]:
        ids = [id_ for id_ in ids if id_ in self._purging.purged]
        if peers is None:
            return ids
        return await purged_by_all(peers, self._other_members(includes_lost=True), ids)

    async def _end_of_retention(self, last_expiry: int, pattern: str = "*") -> int:
        """Estimate when the last record of a pattern expires on any node. ``last_expiry`` is that of this node's rows.

        The settings count too, because this node may lack rows. But only rows show the retention
        that functions declare.
        """
        settings = (await self._backend.read(AllSettings(), stale=True)).value
        retentions = [row.history_ms or 0 for row in settings if overlap(row.pattern, pattern)]
        longest_ms: int = max([DEFAULT_HISTORY_MS, *retentions])
        return max(last_expiry, self._backend.now_ms() + longest_ms)

    async def repair(self, peers: Peers | None) -> None:
        """Apply new deletions, and fill the gaps with what the other members have."""
        deletions = await self._deletions.current(stale=True)
        self._purging.note_deletions(doc.id for doc in deletions)
        await self._deletions.apply(deletions, max_transactions=REPAIR_TRANSACTIONS)
        if peers is not None and (members := self._other_members(includes_lost=False)):
            await learn_of_restore(
                self._database, peers, members[next(self._rounds) % len(members)]
            )
            await fill_gaps(self._database, peers, members)

    async def purge(self) -> None:
        """Remove deleted records from all files of this node, if that is due."""
        if self._purging.purged or await self._deletions.current(stale=True):
            await self._purging.purge_if_due()

    async def serve_peer(self, request: bytes) -> bytes:
        """Answer a call of another member."""
        return await answer(request, self._database, self._purging.purged)

    def _other_members(self, *, includes_lost: bool) -> list[str]:
        status = self._backend.status()
        others = [member for member in status.members if member.id != status.node]
        return [member.id for member in others if includes_lost or member.role != "lost"]


async def _loaded(entry: Entry) -> Entry:
    if entry.loading is None:
        return entry
    return entry._replace(events=await asyncio.shield(entry.loading))


async def _with_timelines(entries: list[Entry]) -> list[Entry]:
    """Convert the events in a thread if they are large, so that they hold up neither the loop nor a transaction."""
    journals = [event.journal for entry in entries for event in entry.events if event.journal]
    is_large = any(entry.size_bytes > LARGE_BYTES for entry in entries)
    size_bytes = sum(len(chunk.value) for journal in journals for chunk in journal.chunks)
    if size_bytes <= _QUICK_JOURNAL_BYTES and not is_large:
        return entries
    return await asyncio.to_thread(
        lambda: [entry._replace(converted=entry.rows()) for entry in entries]
    )
