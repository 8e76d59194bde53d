"""When a node writes its history: soon if it is quiet, and in large batches if it is busy and a crash would lose nothing."""

import asyncio
import sys

import pytest
from tests.unit.history.test_history_replicas import Log, Replica
from tests.workflows.simulation import VirtualLoop

from raftq_cluster.backends.api import Load
from raftq_cluster.history import keeper, store

TICK_S = keeper.WRITE_INTERVAL_S / 4


async def intervals_until_write(loop: VirtualLoop, snapshot_in: int | None, busy_for: int) -> int:
    """End large tasks for ``busy_for`` intervals. The backend begins a snapshot in the interval ``snapshot_in``."""
    log, snapshot_index = Log(), 0
    log.load = lambda: Load(0, 0, 0, 0, snapshot_index=snapshot_index)  # type: ignore[method-assign]
    node = Replica(log)
    await node.history.write()
    await node.history.start()
    await loop.advance(TICK_S)
    intervals = 0
    while not await node.database.read(store.last_expiry()):
        intervals += 1
        await log.end("x" * (keeper.BUSY_BYTES if intervals <= busy_for else 1))
        if intervals == snapshot_in:
            snapshot_index = log.status().index
        await loop.advance(keeper.WRITE_INTERVAL_S)
    await node.history.stop()
    return intervals


@pytest.mark.parametrize(
    ("snapshot_in", "busy_for", "expected"),
    [(None, 0, 1), (None, 2, 3), (None, sys.maxsize, keeper.MAX_INTERVALS), (2, sys.maxsize, 2)],
)
def test_history_postpones_a_write_only_while_it_is_busy_and_could_replay_the_events(
    snapshot_in: int | None, busy_for: int, expected: int
) -> None:
    loop = VirtualLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        assert runner.run(intervals_until_write(loop, snapshot_in, busy_for)) == expected


@pytest.mark.asyncio
async def test_write_stores_every_part_of_a_large_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "_PART_BYTES", 3_000)
    log = Log()
    node = Replica(log)
    for letter in "abcdefg":
        await log.end(letter)
    assert (await node.values(), (await node.page()).gaps) == (list("abcdefg"), [])
