"""Copy rows from one store to another, for backups and restores. The functions raise ``BackendError``.

Within one cluster, a backup is like a peer: its rows keep their positions, and fill the gaps of the target.

The rows of another cluster need positions that no log entry has. So a restore numbers them within a span below 0, which
it derives from the time. The span is a gap at first, also on the members that hear of it, and is filled like any
other. A later restore replaces the rows of an earlier one, so repeating it adds no duplicates.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from raftq_cluster.backends.api import BackendError
from raftq_cluster.history import store
from raftq_cluster.history.coverage import EVERYTHING, Coverage, Span
from raftq_cluster.history.database import Database, SqlGenerator
from raftq_cluster.history.rows import Row

# With these, a position has at most the 18 digits that a cursor allows, and is negative until the year 2255.
_END_OF_TIME_MS: Final = 9 * 10**12
_POSITIONS_PER_MS: Final = 100_000


async def batches(
    wanted: Span, fetch: Callable[[Span], Awaitable[store.Batch | None]]
) -> AsyncIterator[store.Batch]:
    """Yield the parts of a span that a source has, in order. ``fetch`` returns the first part of a span."""
    while wanted.after < wanted.through and (batch := await fetch(wanted)) is not None:
        yield batch
        wanted = wanted._replace(after=batch.span.through, since=batch.span.until)


async def expect_restored(database: Database, span: Span) -> None:
    """Delete the restored rows of a store and open a gap for those of ``span``, if that is of a later restore."""
    if span.after > (await database.read(store.coverage())).restored.after:
        while not await database.write(store.replace_restored(span)):
            pass


async def copy(source: Database, target: Database) -> int:
    """Give a store the rows that it lacks, from one of the same cluster. Return how many rows the source has."""
    await expect_restored(target, (await source.read(store.coverage())).restored)
    count = 0
    async for batch in _batches_of(source):
        await target.write(store.add(batch))
        count += len(batch.rows)
    return count


async def copy_renumbered(source: Database, target: Database, now_ms: int) -> int:
    """Give a store the rows of another cluster's store, which must not change. Return how many rows that has."""
    count, since = await source.read(_count_and_first_time())
    if not count:
        return 0
    earlier = (await target.read(store.coverage())).restored
    after = max((now_ms - _END_OF_TIME_MS) * _POSITIONS_PER_MS, earlier.through)
    await expect_restored(target, Span(after, after + count, since, now_ms))
    async for batch in _batches_of(source):
        rows = [row._replace(position=number) for number, row in enumerate(batch.rows, after + 1)]
        if rows:
            span = Span(after, rows[-1].position, since, rows[-1].ended)
            await target.write(_add_unless_recorded(span, rows))
            after, since = span.through, span.until
    return count


async def clear(database: Database, backup: Database) -> None:
    """Make a store a new one, unless it is newer than a backup of the same cluster."""
    if (await database.read(store.coverage())).through > (
        await backup.read(store.coverage())
    ).through:
        detail = "the job history belongs to another cluster, and is newer than the file: back it up, and restore that"
        raise BackendError("import_refused", detail)
    while not await database.write(store.discard(EVERYTHING.after, EVERYTHING.through)):
        pass
    await database.write(store.set_coverage(Coverage()))


def _batches_of(source: Database) -> AsyncIterator[store.Batch]:
    return batches(
        EVERYTHING, lambda span: source.read(store.batch_for_peer(span, is_complete=False))
    )


def _count_and_first_time() -> SqlGenerator[tuple[int, int]]:
    ((count, since),) = yield "SELECT count(*), min(ended) FROM raftq.history", ()
    return count, since


def _add_unless_recorded(span: Span, rows: list[Row]) -> SqlGenerator[None]:
    """Add renumbered rows, except those that the store has kept when a recovery gave its cluster a new id."""
    times = [row.ended for row in rows]
    recorded: set[tuple[object, ...]] = set()
    for chunk in store.chunks(list({(row.id,) for row in rows})):
        ids = [id_ for (id_,) in chunk]
        sql = (
            "SELECT id, queue, ended, outcome FROM raftq.history"  # noqa: S608 - no client's text
            f" WHERE id IN ({', '.join('?' * len(ids))}) AND ended >= ? AND ended <= ? AND position + 0 > 0"
        )
        recorded.update(map(tuple, (yield sql, [*ids, min(times), max(times)])))
    new = [row for row in rows if (row.id, row.queue, row.ended, row.outcome) not in recorded]
    yield from store.add(store.Batch(span, new))
