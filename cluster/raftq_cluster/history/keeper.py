"""Keep one node's history: write the marks of the log, fill gaps from peers, and enforce retention and the size limit."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from msgspec import msgpack

from raftq.wire.durations import DAY_MS
from raftq.wire.history import DEFAULT_HISTORY_MS, Selection
from raftq_cluster.backends.api import UNKNOWN, Backend, BackendError
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.patterns import INTERNAL_SUFFIXES
from raftq_cluster.core.queries import AllSettings, Time
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.tables.docs import DocStore
from raftq_cluster.core.tables.history import Mark
from raftq_cluster.history import eviction, store
from raftq_cluster.history.coverage import Span
from raftq_cluster.history.database import Database, Program, T
from raftq_cluster.history.deletions import EVERY_QUEUE, Deletions, overlap
from raftq_cluster.history.recorder import BATCH_BYTES, OMITTED, Entry, Recorder
from raftq_cluster.history.sqlite import SqliteDatabase
from raftq_cluster.history.workflows import with_journals

WRITE_INTERVAL_S: Final = 0.5  # a full batch is written at once
REPAIR_INTERVAL_S: Final = 2.0  # between checks for new deletions and for gaps
REPAIR_TURNS: Final = 200  # transactions for each token's deletions, before the gaps are filled
EXPIRY_INTERVAL_S: Final = 60.0
MAX_MEMORY_BYTES: Final = 64 * 2**20  # the size limit of a history without a disk
_CALL: Final = "history"
_log: Final = logging.getLogger(__name__)


class Peers(Protocol):
    """Calls between the members of a cluster, each of which has its own store."""

    def serve_peers(self, name: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Answer the calls with this name. The handler may raise ``BackendError``."""
        ...

    async def ask_peer(self, peer: str, name: str, body: bytes) -> bytes:
        """Call another member. Raises ``BackendError``."""
        ...


class History:
    """The job history of a node. Its coroutines raise ``BackendError`` if the backend or the database fails.

    Without :meth:`start` it does no background work, and writes only before a read.

    Args:
        backend: applies the log. Pass what it reports to :meth:`restart` and :meth:`marked`.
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
        self._database = database or SqliteDatabase()
        self._max_bytes = max_bytes
        self._disk_reserve_bytes = disk_reserve_bytes
        self._recorder = Recorder()
        self._deletions = Deletions(backend, self._database)
        self._writing = asyncio.Lock()
        self._has_batch = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._failures: dict[str, str] = {}  # background job -> why its last run failed

    def restart(self, index: int, now_ms: int) -> None:
        """See ``EventListener.restart``."""
        self._recorder.restart(index, now_ms)

    def marked(self, index: int, now_ms: int, marks: Sequence[Mark], docs: DocStore) -> None:
        """See ``EventListener.marked``."""
        try:
            marks = [mark for mark in marks if not mark.before.queue.endswith(INTERNAL_SUFFIXES)]
            self._add(index, now_ms, with_journals(marks, docs))
        except Exception:  # noqa: BLE001 - the history must never stop a node
            _log.exception("the job history skips the log entry %d", index)
            self._recorder.restart(index, now_ms)  # which leaves a gap

    def _add(self, index: int, now_ms: int, marks: Sequence[Mark]) -> None:
        marks = self._recorder.within_quotas(marks)
        on_disk = [row for mark in marks if _is_on_disk(row := mark.after or mark.before)]
        loading = None
        if on_disk:  # ask now, because the file of a deleted task does not stay
            loaded = asyncio.ensure_future(self._backend.load_values(on_disk))
            loading = asyncio.create_task(_with_values(marks, loaded))
        self._recorder.add(index, now_ms, marks, loading)
        if self._recorder.size_bytes >= BATCH_BYTES:
            self._has_batch.set()

    # --- for clients --------------------------------------------------------------------------

    async def read(self, program: Program[T], patterns: Sequence[str] = EVERY_QUEUE) -> T:
        """Run a program on a store that reflects every task and deletion that was acknowledged before this call.

        The program must return no rows of queues that none of the patterns matches: their deletions may be pending.
        """
        deletions = await self._deletions.current()
        await self.write()
        await self._deletions.apply(deletions, patterns)
        return await self._database.read(program)

    async def delete(
        self, id_: str, selection: Selection, tenant: str, max_stored_bytes: int
    ) -> int:
        """Delete records on all nodes, under a new unique id. Return how many this node had."""
        pattern = selection.queue or "*"
        last_expiry = await self.read(store.last_expiry(pattern), patterns=())
        expires = await self._end_of_retention(last_expiry, pattern) + DAY_MS
        await self._deletions.add(id_, selection, expires, tenant, max_stored_bytes)
        try:
            return await self.read(store.deleted_records(id_), [pattern])
        except BackendError as error:  # ``unavailable`` would say that nothing is deleted
            detail = (
                f"the deletion is replicated, but this node has not finished it: {error.detail}"
            )
            raise BackendError(UNKNOWN, detail) from error

    def warnings(self) -> Iterator[str]:
        """Yield a warning if the history cannot be written."""
        if "write" in self._failures and self._recorder.has_marks():
            yield f"new jobs may be missing from the history: {self._failures['write']}"

    # --- background work ----------------------------------------------------------------------

    async def start(self, peers: Peers | None = None) -> None:
        """Start the background work. The backend must have started."""
        if peers is not None:
            peers.serve_peers(_CALL, self.serve_peer)
            with suppress(BackendError):  # open the files before clients can use up the descriptors
                await self._database.read(store.coverage())
        jobs: dict[str, tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[object]]]] = {
            "write": (self.write, self._wait_for_batch),
            "repair": (partial(self.repair, peers), partial(asyncio.sleep, REPAIR_INTERVAL_S)),
            "expire": (self.expire, partial(asyncio.sleep, EXPIRY_INTERVAL_S)),
        }
        self._tasks = [
            asyncio.create_task(self._repeat(name, *job), name=f"history {name}")
            for name, job in jobs.items()
        ]

    async def stop(self) -> None:
        """Write the remaining marks, and close the database. Call this after the backend has stopped."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if tasks and not self._failures.get("write"):
            with suppress(BackendError):  # the next start finds a gap
                await self.write()
        await self._database.close()

    async def _repeat(
        self, name: str, job: Callable[[], Awaitable[None]], pause: Callable[[], Awaitable[object]]
    ) -> None:
        while True:
            await pause()
            try:
                await job()
            except Exception as error:  # noqa: BLE001 - the history must never stop a node
                if name not in self._failures:
                    # A backend that is unavailable reports that itself, and ``warnings`` the consequence.
                    is_bug = not isinstance(error, BackendError)
                    level = logging.ERROR if is_bug else logging.INFO
                    _log.log(level, "the job history cannot %s: %s", name, error, exc_info=is_bug)
                self._failures[name] = str(error)
                await asyncio.sleep(WRITE_INTERVAL_S)
            else:
                self._failures.pop(name, None)

    async def _wait_for_batch(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(WRITE_INTERVAL_S):
                await self._has_batch.wait()
        self._has_batch.clear()

    async def write(self) -> None:
        """Write the marks of all entries that have been applied."""
        now = await self._backend.read(Time(), stale=True)
        self._recorder.add(now.index, now.value)  # covers the last entries, if they had no marks
        async with self._writing:
            is_behind = True
            while is_behind and self._recorder:
                entries = self._recorder.take()
                try:
                    await self._database.write(
                        store.add_entries([await _loaded(it) for it in entries])
                    )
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

    async def expire(self) -> None:
        """Delete what has outlived its retention."""
        now_ms = self._backend.now_ms()
        while await self._database.write(store.delete_expired_rows(now_ms)):
            pass
        last_expiry = await self._database.read(store.last_expiry())
        gap_age_ms = await self._end_of_retention(last_expiry) - now_ms
        await self._database.write(store.delete_expired_rest(now_ms, gap_age_ms))
        await self._database.compact()
        await self._deletions.remove_expired(now_ms)

    async def _end_of_retention(self, last_expiry: int, pattern: str = "*") -> int:
        """Estimate when the last record of a pattern expires on any node. ``last_expiry`` is that of this node's rows.

        The settings count too, because this node may lack rows. But only rows show the retention that functions declare.
        """
        settings = (await self._backend.read(AllSettings(), stale=True)).value
        retentions = [row.history_ms or 0 for row in settings if overlap(row.pattern, pattern)]
        longest_ms: int = max([DEFAULT_HISTORY_MS, *retentions])
        return max(last_expiry, self._backend.now_ms() + longest_ms)

    async def repair(self, peers: Peers | None) -> None:
        """Apply new deletions, and fill the gaps with what the other members have."""
        deletions = await self._deletions.current(stale=True)
        await self._deletions.apply(deletions, max_turns=REPAIR_TURNS)
        status = self._backend.status()
        for member in status.members:
            if peers is not None and member.id != status.node and member.role != "lost":
                for gap in reversed((await self._database.read(store.coverage())).gaps):
                    await self._fill(gap, partial(peers.ask_peer, member.id, _CALL))

    async def _fill(self, gap: Span, ask: Callable[[bytes], Awaitable[bytes]]) -> None:
        while gap.after < gap.through:
            try:
                reply = await ask(msgpack.encode(gap))
            except BackendError:
                return  # another member may have the rows, or this one later
            batch: store.Batch | None = msgpack.decode(reply, type=store.Batch | None)
            if batch is None:
                return
            await self._database.write(store.add(batch))
            gap = gap._replace(after=batch.span.through, since=batch.span.until)

    async def serve_peer(self, request: bytes) -> bytes:
        """Return the first rows of the span that another member lacks."""
        wanted = msgpack.decode(request, type=Span)
        return msgpack.encode(await self._database.read(store.batch_for_peer(wanted)))


def _is_on_disk(row: TaskRow) -> bool:
    return type(row.value) is Stored and row.value is not OMITTED


async def _with_values(
    marks: Sequence[Mark], loaded: Awaitable[Sequence[TaskRow | None]]
) -> list[Mark]:
    """Replace the last row of each mark whose value is on disk. A damaged value stays a reference."""
    rows = iter(await loaded)
    result = []
    for mark in marks:
        row = next(rows) if _is_on_disk(mark.after or mark.before) else None
        if row is None:
            result.append(mark)
        else:
            result.append(mark._replace(after=row) if mark.after else mark._replace(before=row))
    return result


async def _loaded(entry: Entry) -> Entry:
    if entry.loading is None:
        return entry
    return entry._replace(marks=await asyncio.shield(entry.loading))
