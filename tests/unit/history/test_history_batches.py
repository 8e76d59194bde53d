"""When a node writes its history: soon if it is quiet, in large batches if it is busy and a crash loses nothing."""

import asyncio
import sys

import pytest
from tests.unit.history.replicas import Log, Replica, limit_sqlite_parameters

from raftq_cluster.history import keeper, store
from raftq_cluster.service.service import Service

TICK_S = keeper.WRITE_INTERVAL_S / 4


async def intervals_until_write(busy_for: int) -> int:
    """End large tasks for ``busy_for`` intervals."""
    log = Log()
    node = Replica(log)
    await node.history.write()
    await node.history.start()
    await asyncio.sleep(TICK_S)
    intervals = 0
    while not await node.database.read(store.last_expiry()):
        intervals += 1
        await log.end("x" * (keeper.BUSY_BYTES if intervals <= busy_for else 1))
        await asyncio.sleep(keeper.WRITE_INTERVAL_S)
    await node.history.stop()
    return intervals


@pytest.mark.parametrize(
    ("busy_for", "expected"), [(0, 1), (2, 3), (sys.maxsize, keeper.MAX_INTERVALS)]
)
@pytest.mark.asyncio
async def test_history_postpones_a_write_only_while_it_is_busy(
    busy_for: int, expected: int
) -> None:
    assert await intervals_until_write(busy_for) == expected


@pytest.mark.parametrize("is_stuck", [False, True])
@pytest.mark.asyncio
async def test_flush_history_waits_for_the_write_but_not_for_ever(is_stuck: bool) -> None:
    node = Replica(log := Log())
    await node.history.write()
    await node.history.start()
    await log.end("a")
    if is_stuck:
        await node.history._writing.acquire()
    listener = Service(log, history=node.history).shared.feed  # which a snapshot calls
    flushing = asyncio.create_task(listener.flush_history())
    await asyncio.sleep(TICK_S)
    assert flushing.done() == bool(await node.database.read(store.last_expiry())) != is_stuck
    await asyncio.sleep(keeper.FLUSH_S)
    assert flushing.result() is None
    if is_stuck:
        node.history._writing.release()
    await node.history.stop()


@pytest.mark.asyncio
async def test_write_stores_every_part_of_a_large_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "_PART_BYTES", 3_000)
    log = Log()
    node = Replica(log)
    for letter in "abcdefg":
        await log.end(letter)
    assert (await node.values(), (await node.page()).gaps) == (list("abcdefg"), [])


@pytest.mark.asyncio
async def test_write_respects_the_parameter_limit_of_old_sqlite(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Before 3.32, SQLite allows 999 parameters in a statement: https://www.sqlite.org/limits.html."""
    limit_sqlite_parameters(monkeypatch, 999)
    node = Replica(log := Log())
    for _ in range(64):
        await log.end("a")
    await node.history.write()
    assert set(await node.values()) == {"a"}
