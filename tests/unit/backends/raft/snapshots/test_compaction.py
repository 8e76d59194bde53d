"""Snapshots and log compaction, on a virtual disk."""

import asyncio
import errno
import gc
import sys
import weakref
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.support.virtual.disk import Fault, Loss, VirtualDisk
from tests.support.virtual.raft_node import RaftNode, run_soon
from tests.support.virtual.raft_operations import drop, put

from raftq_cluster.backends.raft.log_entries import Member, proposals_command
from raftq_cluster.backends.raft.snapshots import compaction
from raftq_cluster.backends.raft.snapshots.compaction import (
    CONSIDER_EVERY,
    DRAIN_BYTES,
    CompactionLimits,
    Compactor,
)
from raftq_cluster.backends.raft.snapshots.recovery import recover
from raftq_cluster.backends.raft.storage.memory_log import MemoryLog
from raftq_cluster.backends.raft.storage.segments import SEGMENT_BYTES
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.backends.status import Load
from raftq_cluster.codec.entries import encode_entry, encode_segment
from raftq_cluster.core import operations as op
from raftq_cluster.core.tables.task import Task
from raftq_cluster.process_memory import (
    LARGE_STATE_TASKS,
    MAX_YOUNG_TASKS,
    MemoryManager,
    gc_paused,
)

pytestmark = pytest.mark.asyncio

ME = (Member("n1", "", True),)
DIRECTORY = Path("/node")
BOUNDS = CompactionLimits(min_bytes_between=10_000, entries_kept=5, bytes_kept=8 << 20)


class Log:
    """A store with a replica, applied manually to its end; all of it is on disk."""

    def __init__(self, disk, *, bounds=BOUNDS, segment_bytes=8_192, slice_s=0.0):
        self.disk = disk
        self.failures = []
        self.needed = None
        disk.make_directory(DIRECTORY)
        self.store = Store.open(disk, DIRECTORY, b"n1", segment_bytes=segment_bytes)
        recovered = recover(self.store, ME)
        self.applier = recovered.applier
        self.applier.cpu_time = count(0.0, slice_s).__next__
        self.upkeep = Compactor(
            self.store,
            self.applier,
            self.failures.append,
            last_bytes=recovered.snapshot_bytes,
            limits=bounds,
            in_thread=run_soon,
            needed_from=lambda _silence_s: self.needed,
        )
        wal = self.store.wal
        for index in range(self.applier.index + 1, wal.memory.last_index + 1):
            self.applier.apply(index, wal.memory.entry(index)[1])

    def add(self, value_bytes=1_000):
        index = self.store.wal.memory.last_index + 1
        self.do(put(f"t{index}", value=bytes(value_bytes)))

    def do(self, *operations):
        index = self.store.wal.memory.last_index + 1
        command = proposals_command(
            [(1, index)], encode_entry(1_000, index, [encode_segment(operations)])
        )
        self.store.wal.append(1, command)
        self.sync()
        self.applier.apply(index, command)

    def sync(self):
        plan = self.store.begin_sync()
        plan.run()
        self.store.end_sync(plan)

    async def snapshot(self):
        """Add entries until a snapshot is due, and take it."""
        before = self.snapshots()
        while self.snapshots() == before:
            self.add()
            self.upkeep.consider()
            await self.upkeep_done()

    async def upkeep_done(self):
        while self.upkeep._task is not None:
            await asyncio.wait([self.upkeep._task])

    def snapshots(self):
        return [path.name for path in self.disk.paths() if path.suffix == ".snap"]

    def segments(self):
        return [path.name for path in self.disk.paths() if path.suffix == ".log"]


async def test_snapshot_starts_only_at_log_size_threshold():
    log = Log(VirtualDisk())
    for _ in range(9):
        log.add()
        log.upkeep.consider()
        await log.upkeep_done()
    assert log.snapshots() == ["0" * 20 + "-" + "0" * 20 + ".snap"]
    log.add()
    log.upkeep.consider()
    await log.upkeep_done()
    assert log.snapshots() == [f"{10:020d}-{1:020d}.snap"]


async def test_snapshot_threshold_ignores_covered_entries_after_restart():
    disk = VirtualDisk()
    await Log(disk, segment_bytes=64 << 10).snapshot()
    disk.kill()
    log = Log(disk)
    assert log.store.wal.memory.first_index == 1  # the segment still holds them
    await log.snapshot()
    assert log.applier.index >= 20


async def test_snapshot_of_state_without_values_is_not_written_again_after_restart():
    disk = VirtualDisk()
    log = Log(disk)
    log.do(*[put(f"t{number}", value=b"") for number in range(1_000)])
    log.upkeep.consider()
    await log.upkeep_done()
    taken = log.snapshots()
    disk.kill()
    log = Log(disk)
    assert log.upkeep.last_bytes > 2 * BOUNDS.min_bytes_between
    log.add()
    log.upkeep.consider()
    await log.upkeep_done()
    assert log.snapshots() == taken


async def test_snapshot_of_long_log_waits_until_start_has_replayed_it():
    node = await RaftNode(VirtualDisk()).start()
    for number in range(2 * CONSIDER_EVERY):
        await node.do(put(f"t{number}", value=bytes(1_000)))
    node = await node.restarted(min_snapshot_bytes=1_000)
    running = node.backend._node
    compactor = running._compactor
    assert (compactor._task, compactor._last_index) == (None, 0)
    compactor.consider()
    await node.until(lambda: compactor._last_index == running.applier.index)
    await node.backend.stop()


async def is_due_after(log, cpu_s):
    """Apply an entry that takes this long, and return whether a snapshot follows."""
    before = log.snapshots()
    log.add(0)
    log.applier.cpu_s += cpu_s
    log.upkeep.consider()
    await log.upkeep_done()
    return log.snapshots() != before


@pytest.mark.parametrize(("write_s", "due_s"), [(0, 1), (3, 12)])
async def test_snapshot_is_due_when_the_log_replays_slowly(write_s, due_s):
    log = Log(VirtualDisk(), slice_s=write_s)  # the state fits into one slice
    await log.snapshot()
    for _ in range(2):
        assert not await is_due_after(log, due_s - 0.25)
        assert await is_due_after(log, 0.25)


@pytest.mark.parametrize("source", ["disk", "leader"])
async def test_snapshot_time_is_estimated_from_the_size_of_a_loaded_one(source, monkeypatch):
    log = Log(VirtualDisk())
    await log.snapshot()
    monkeypatch.setattr(compaction, "WRITE_BYTES_PER_S", log.upkeep.last_bytes)
    if source == "disk":
        log.disk.kill()
        log = Log(log.disk)
    else:
        log.applier.cpu_s += 100
        log.upkeep.note_installed(log.applier.index, log.upkeep.last_bytes)
    assert not await is_due_after(log, 3)
    assert await is_due_after(log, 2)


@pytest.mark.parametrize(
    ("write_s", "replay_s", "is_taken"),
    [(0, 0.4, False), (0, 0.6, True), (3, 3.4, False), (3, 3.6, True), (61, 200, False)],
)
async def test_take_last_snapshot_only_if_it_saves_time(write_s, replay_s, is_taken):
    log = Log(VirtualDisk(), slice_s=write_s)
    await log.snapshot()
    before = log.snapshots()
    assert not await is_due_after(log, replay_s)
    await log.upkeep.take_last_snapshot(60)
    assert (log.snapshots() != before) == is_taken


@pytest.mark.parametrize(("later_s", "index"), [(0.1, 1), (0.9, 2)])
async def test_take_last_snapshot_finishes_a_running_one_first(later_s, index):
    log = Log(VirtualDisk())
    log.add()
    log.applier.cpu_s += 1
    log.upkeep.consider()
    await asyncio.sleep(0)  # it begins
    log.add()
    log.applier.cpu_s += later_s
    await log.upkeep.take_last_snapshot(60)
    assert log.snapshots() == [f"{index:020d}-{1:020d}.snap"]


async def test_take_last_snapshot_gives_up_after_the_timeout(caplog, monkeypatch):
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 1)
    log = Log(VirtualDisk())
    await log.snapshot()
    before = log.snapshots()
    assert not await is_due_after(log, 0.9)
    await log.upkeep.take_last_snapshot(1e-9)
    await log.upkeep.close()
    assert log.snapshots() == before
    assert "stopping without a snapshot: writing it takes more than" in caplog.text


async def test_take_last_snapshot_logs_a_disk_error(caplog):
    log = Log(VirtualDisk())
    assert not await is_due_after(log, 0.9)
    log.disk.faults.append(Fault("write", errno.EIO, name=".snap", times=1))
    await log.upkeep.take_last_snapshot(60)
    assert "stopping without a snapshot" in caplog.text


@pytest.fixture
def cheap_log(monkeypatch):
    """A log whose size makes no snapshot due."""
    monkeypatch.setattr(compaction, "MIN_CHEAP_OPERATIONS", 20)
    return Log(VirtualDisk(), bounds=BOUNDS._replace(min_bytes_between=1 << 30))


async def operations_until_snapshot(log):
    before = log.snapshots()
    for operations in range(2, 2_000, 2):
        log.do(put("brief"), drop("brief", 0))
        log.upkeep.consider()
        await log.upkeep_done()
        if log.snapshots() != before:
            return operations
    return None


async def test_cheap_snapshot_waits_in_proportion_to_the_current_state(cheap_log):
    while_empty = await operations_until_snapshot(cheap_log)
    assert 20 <= while_empty < 50
    cheap_log.do(put("large", value=bytes(400 * compaction.CHEAP_BYTES_PER_OPERATION)))
    assert 420 <= await operations_until_snapshot(cheap_log) < 600
    cheap_log.do(drop("large", 0))
    assert await operations_until_snapshot(cheap_log) <= while_empty
    cheap_log.do(*[put(f"t{number}", value=b"") for number in range(100)])
    assert 320 <= await operations_until_snapshot(cheap_log) < 400


async def test_cheap_snapshot_counts_an_operation_for_each_task(cheap_log):
    inserts = [op.Insert("/q", f"t{number}") for number in range(10)]
    cheap_log.do(op.Modify(None, "w", inserts, (), (), ()))
    assert cheap_log.applier.operations == 10


async def test_cheap_snapshot_keeps_the_log_for_a_member_that_is_away(cheap_log):
    for _ in range(3):
        assert await operations_until_snapshot(cheap_log)
    assert cheap_log.store.wal.memory.first_index == 1


@pytest.mark.parametrize(
    ("stored_bytes", "bytes_lagging", "kept"),
    [
        (0, 1 << 20, 2),  # only ``bytes_kept``
        (5_500, 1 << 20, 5),  # as much as the values on disk
        (15_000, 1 << 20, 9),  # at most ``min_bytes_between``
        (15_000, 7_500, 7),  # and at most what a lagging follower gets
    ],
)
async def test_frequent_snapshot_keeps_more_log_if_values_are_on_disk(
    monkeypatch, stored_bytes, bytes_lagging, kept
):
    log = Log(VirtualDisk(), bounds=BOUNDS._replace(bytes_kept=2_500, bytes_lagging=bytes_lagging))
    for _ in range(20):
        log.add()
    monkeypatch.setattr(type(log.applier.machine), "stored_bytes", stored_bytes)
    log.applier.cpu_s += compaction.REPLAY_S
    for _ in range(2):  # the second tick must not drop the kept entries
        log.upkeep.tick(sys.maxsize)
        await log.upkeep_done()
    assert len(log.store.wal.memory) == kept


async def test_cheap_snapshot_waits_for_the_end_of_the_replay(cheap_log):
    cheap_log.upkeep.is_replaying = True
    assert await operations_until_snapshot(cheap_log) is None


async def test_snapshot_takes_effect_only_after_the_history_is_written():
    log, seen = Log(VirtualDisk()), []

    async def flush_history():
        seen.append(log.snapshots())

    log.applier.on_events(Mock(flush_history=flush_history))
    before = log.snapshots()
    await log.snapshot()
    assert seen == [before]


async def test_snapshot_is_considered_every_few_entries():
    log = Log(VirtualDisk())
    considered = []
    log.upkeep._is_due = lambda: considered.append(log.applier.index)
    for _ in range(2 * CONSIDER_EVERY):
        log.add()
        if log.applier.index >= log.upkeep.next_index:
            log.upkeep.consider()
    assert considered == [CONSIDER_EVERY, 2 * CONSIDER_EVERY]


async def test_snapshot_interval_grows_with_snapshot_size():
    log = Log(VirtualDisk())
    sizes = []
    for _ in range(4):
        before = log.applier.index
        await log.snapshot()
        sizes.append(log.applier.index - before)
    assert sizes[0] == 10
    assert sizes[1] >= 9
    assert sizes[2] > 1.5 * sizes[1]
    assert sizes[3] > 1.5 * sizes[2]


@pytest.mark.slow
async def test_snapshot_of_large_state_adds_no_large_list_to_gc():
    log = Log(VirtualDisk(), segment_bytes=SEGMENT_BYTES)
    log.do(*(put(f"t{number}") for number in range(LARGE_STATE_TASKS)))
    gc.collect()
    before = {id(seen) for seen in gc.get_objects()}
    log.upkeep.consider()
    await asyncio.sleep(0)  # it begins, and has taken one slice
    large = [
        len(seen)
        for seen in gc.get_objects()
        if id(seen) not in before and type(seen) is list and len(seen) >= LARGE_STATE_TASKS
    ]
    assert log.upkeep._task is not None
    await log.upkeep_done()
    assert large == []


@pytest.mark.slow
async def test_snapshot_of_large_state_freezes_no_young_garbage():
    log = Log(VirtualDisk(), segment_bytes=SEGMENT_BYTES)
    log.do(*(put(f"t{number}") for number in range(LARGE_STATE_TASKS)))
    gc.collect(1)  # so that no collection is due
    cycle = asyncio.Event()
    vars(cycle)["itself"], reference = cycle, weakref.ref(cycle)
    del cycle
    log.upkeep.consider()
    await log.upkeep_done()
    gc.collect()
    assert reference() is None


@pytest.mark.slow
async def test_task_churn_does_not_accumulate_gc_tracked_objects():
    log = Log(
        VirtualDisk(),
        segment_bytes=SEGMENT_BYTES,
        bounds=CompactionLimits(min_bytes_between=1 << 30),
    )
    log.do(*(put(f"old{number}") for number in range(2 * MAX_YOUNG_TASKS)))
    gc.collect()
    most, manager = 0, MemoryManager(lambda: Load(0, 0, 0, 0, seq=log.applier.machine.seq))
    with gc_paused():  # it counts, and would not run: as many objects are freed as allocated
        for start in range(0, 2 * MAX_YOUNG_TASKS, 1_000):
            come = [put(f"new{number}") for number in range(start, start + 1_000)]
            log.do(*come, *(drop(f"old{number}", 0) for number in range(start, start + 1_000)))
            manager.check()
            young = gc.get_objects(0) + gc.get_objects(1)
            most = max(most, sum(type(seen) is Task for seen in young))
            del young
    tasks = log.applier.machine.tasks
    assert len(tasks) == 2 * MAX_YOUNG_TASKS
    assert 0 < most <= MAX_YOUNG_TASKS


async def test_snapshot_starts_when_previous_content_is_gone():
    log = Log(VirtualDisk())
    for _ in range(20):
        log.add()
    log.upkeep.consider()
    await log.upkeep_done()
    full = log.snapshots()
    log.do(*(drop(f"t{number}", 0) for number in range(1, 10)))
    log.upkeep.consider()
    await log.upkeep_done()
    assert log.snapshots() == full
    log.do(*(drop(f"t{number}", 0) for number in range(10, 21)))
    log.upkeep.consider()
    await log.upkeep_done()
    assert log.snapshots() == [f"{22:020d}-{1:020d}.snap"]


async def test_snapshot_of_drained_state_is_written_once():
    log = Log(VirtualDisk())
    for _ in range(20):
        log.add()
    log.upkeep.consider()
    await log.upkeep_done()
    log.do(*(drop(f"t{number}", 0) for number in range(1, 21)))
    log.upkeep.consider()
    await log.upkeep_done()
    drained = log.snapshots()
    log.add(1)
    log.upkeep.consider()
    await log.upkeep_done()
    assert log.snapshots() == drained == [f"{21:020d}-{1:020d}.snap"]


async def test_snapshot_starts_on_tick_of_idle_node():
    log = Log(VirtualDisk())
    for _ in range(10):
        log.add()
    log.upkeep.tick(sys.maxsize)
    await log.upkeep_done()
    assert log.snapshots() == [f"{10:020d}-{1:020d}.snap"]


async def test_compaction_keeps_newest_entries():
    log = Log(VirtualDisk())
    await log.snapshot()
    wal = log.store.wal
    assert (wal.memory.first_index, wal.memory.last_index) == (6, 10)


async def test_compaction_keeps_fewer_large_entries():
    log = Log(VirtualDisk(), bounds=BOUNDS._replace(bytes_kept=2_500))
    await log.snapshot()
    assert len(log.store.wal.memory) == 2


@pytest.mark.parametrize(
    ("needed", "bytes_lagging", "first"),
    [
        (3, 1 << 20, 3),  # a peer lags: all that it needs
        (8, 1 << 20, 6),  # it lags less than what is kept anyway
        (2, 7_500, 4),  # but never more than a bound
        (11, 1 << 20, 6),  # nobody lags
        (None, 1 << 20, 6),
    ],
)
async def test_compaction_keeps_bounded_tail_for_lagging_peer(needed, bytes_lagging, first):
    log = Log(VirtualDisk(), bounds=BOUNDS._replace(bytes_lagging=bytes_lagging, lagging_ratio=0))
    log.needed = needed
    await log.snapshot()
    assert (log.store.wal.memory.first_index, log.store.wal.memory.last_index) == (
        first,
        10,
    )


@pytest.mark.parametrize("reason", ["caught up", "disk low"])
async def test_compaction_keeps_log_of_the_states_size_until_it_is_unneeded(reason):
    log = Log(VirtualDisk(), bounds=BOUNDS._replace(bytes_kept=0, bytes_lagging=0))
    log.needed = 1
    await log.snapshot()
    log.upkeep.tick(sys.maxsize)
    assert log.store.wal.memory.first_index == 1
    log.needed = 11 if reason == "caught up" else 1
    log.upkeep.tick(sys.maxsize if reason == "caught up" else 0)
    assert log.store.wal.memory.first_index == 11


async def test_compaction_deletes_segments_while_snapshots_follow_each_other():
    disk = VirtualDisk()
    log = Log(disk, bounds=BOUNDS._replace(entries_kept=0))
    for _ in range(8):  # without any ``tick``
        for _ in range(11):
            log.add()
            log.do(drop(f"t{log.applier.index}", 0))
        log.upkeep.consider()
        await log.upkeep._task
    assert len([path for path in disk.paths() if path.suffix == ".log"]) <= 5


async def test_compaction_does_not_scan_each_entry(monkeypatch):
    log = Log(VirtualDisk())
    log.needed = 1
    asked = []
    look = MemoryLog.entry
    monkeypatch.setattr(MemoryLog, "entry", lambda *args: asked.append(args[1]) or look(*args))
    await log.snapshot()
    assert log.store.wal.memory.first_index == 1
    assert asked == []


EARLY = BOUNDS._replace(
    min_bytes_between=1 << 20, min_early_bytes=5_000, min_disk_free_bytes=10_000
)


async def early(log, entries, free_bytes):
    for _ in range(entries):
        log.add()
    log.upkeep.tick(free_bytes)
    await log.upkeep_done()
    return len(log.snapshots()) == 1 and not log.snapshots()[0].startswith("0" * 20)


async def test_snapshot_starts_early_on_nearly_full_disk():
    assert not await early(Log(VirtualDisk(), bounds=EARLY), 6, 1 << 20)
    log = Log(VirtualDisk(), bounds=EARLY)
    assert await early(log, 6, 20_000)
    assert log.store.wal.memory.first_index == 2


async def test_exhausted_disk_frees_a_segment_however_large_the_snapshot_is():
    log = Log(VirtualDisk(), bounds=EARLY._replace(entries_kept=1_000))
    log.add(200_000)
    log.upkeep.request_snapshot()
    await early(log, 0, 1 << 30)
    for _ in range(10):  # more than a segment, and less than an eighth of the snapshot
        log.do(op.Modify(None, "w", (), (), (op.Delete("x" * 1_000, 0),), ()))
    for _ in range(3):
        await early(log, 0, 200_000)
    assert log.snapshots()[0].startswith(f"{log.applier.index:020d}")
    assert log.store.wal.oldest_segment_end() is None


async def test_nearly_full_disk_keeps_little_log_for_a_lagging_follower():
    log = Log(VirtualDisk(), bounds=EARLY._replace(entries_kept=0, bytes_kept=0))
    log.needed = 1
    assert await early(log, 6, 20_000)
    assert log.store.wal.memory.data_bytes <= EARLY.min_disk_free_bytes // 4


async def test_early_snapshot_requires_space_for_itself():
    log = Log(VirtualDisk(), bounds=EARLY._replace(min_disk_free_bytes=0))
    assert await early(log, 6, 5_000)  # six values of a thousand bytes need more


async def test_room_for_tasks_reserves_space_for_next_snapshot():
    log = Log(VirtualDisk(), bounds=EARLY)
    assert log.upkeep.task_capacity_bytes(100_000) == 100_000
    for _ in range(50):
        log.add()  # a thousand bytes of value
    left_bytes = log.upkeep.task_capacity_bytes(100_000) + 50 * DRAIN_BYTES
    assert 100_000 - 60_000 < left_bytes < 100_000 - 50_000 + 10_000 // 4
    assert log.upkeep.task_capacity_bytes(40_000) < 0


async def test_early_snapshot_is_skipped_if_it_frees_no_space():
    assert not await early(Log(VirtualDisk(), bounds=EARLY), 4, 0)


async def test_compaction_removes_segments_once_durable():
    log = Log(VirtualDisk(), bounds=BOUNDS._replace(min_bytes_between=30_000))
    await log.snapshot()
    before = log.segments()
    log.sync()
    log.upkeep.tick(sys.maxsize)
    await log.upkeep_done()
    assert len(log.segments()) <= 3 < len(before)


async def test_idle_node_writes_sync_mark_once():
    node = await RaftNode(VirtualDisk()).start()
    await node.do(put("t"))
    running, notes = node.backend._node, []
    for _ in range(4):
        running._run_periodic_checks()
        notes.append(running._files.store.dirty)
        await running.engine.confirm()  # runs a round, which syncs
        await node.until(lambda: not running.engine._is_syncing)
    assert notes == [False, True, False, False]
    await node.backend.stop()


async def test_recover_from_snapshot_and_log_tail_gives_same_state():
    disk = VirtualDisk()
    log = Log(disk)
    await log.snapshot()
    log.add()
    before = log.applier.machine.digest()
    disk.kill()
    after = Log(disk)
    assert after.applier.machine.digest() == before
    assert (after.applier.index, after.applier.members) == (11, ME)


@pytest.mark.slow
async def test_snapshot_of_large_values_uses_small_chunks():
    disk = VirtualDisk()
    log = Log(disk, segment_bytes=SEGMENT_BYTES, bounds=BOUNDS._replace(min_bytes_between=4 << 20))
    for size in (*(10 for _ in range(300)), 1 << 20, 2 << 20, 3 << 20):
        log.add(size)
    before = log.applier.machine.digest()
    await log.snapshot()
    reader = log.store.snapshots.latest()
    assert max(len(chunk) for chunk in reader.chunks()) < 4 << 20
    reader.close()
    assert recover(log.store, ME).applier.machine.digest() != before  # one more was added
    assert recover(log.store, ME).applier.machine.digest() == log.applier.machine.digest()


@pytest.mark.parametrize("loss", list(Loss))
async def test_compaction_survives_power_cut_at_any_call(loss):
    """Every call of a snapshot, of the log compaction after it and of removing what is not needed."""
    calls = await calls_of_a_snapshot(VirtualDisk())
    for cut in range(1, calls + 1):
        disk = VirtualDisk(seed=cut)
        log = Log(disk)
        for _ in range(10):
            log.add()
        before = log.applier.machine.digest()
        disk.cut_at = disk.calls + cut
        log.upkeep.consider()
        task = log.upkeep._task
        await asyncio.wait([task])
        if not task.cancelled():
            task.exception()
        disk.cut_power(loss)
        assert Log(disk).applier.machine.digest() == before


async def calls_of_a_snapshot(disk):
    log = Log(disk)
    for _ in range(10):
        log.add()
    before = disk.calls
    log.upkeep.consider()
    await log.upkeep_done()
    assert log.snapshots() == [f"{10:020d}-{1:020d}.snap"]
    return disk.calls - before


async def test_snapshot_is_postponed_on_full_disk(caplog):
    log = Log(VirtualDisk())
    log.disk.faults.append(Fault("write", errno.ENOSPC, name=".snap", times=1))
    for _ in range(12):
        log.add()
        log.upkeep.consider()
        await log.upkeep_done()
    assert log.failures == []
    assert "no space for a snapshot" in caplog.text
    assert len([path for path in log.disk.paths() if path.suffix == ".new"]) == 0
    assert log.snapshots() == ["0" * 20 + "-" + "0" * 20 + ".snap"]


@pytest.mark.parametrize("call", ["write", "sync", "rename"])
async def test_snapshot_io_error_stops_node(call):
    log = Log(VirtualDisk())
    log.disk.faults.append(Fault(call, errno.EIO, name=".snap", times=1))
    for _ in range(10):
        log.add()
    log.upkeep.consider()
    await log.upkeep_done()
    assert len(log.failures) == 1
    assert "Input/output error" in log.failures[0]


async def test_snapshot_of_unserializable_state_stops_node(caplog):
    log = Log(VirtualDisk())
    for _ in range(10):
        log.add()
    log.applier.machine.tasks["t1"].version = 1 << 70
    log.upkeep.consider()
    await log.upkeep_done()
    assert len(log.failures) == 1
    assert log.failures[0].startswith("the log cannot be compacted")
    assert "taking a snapshot or deleting old log segments has failed" in caplog.text


async def test_close_aborts_snapshot_and_starts_none():
    log = Log(VirtualDisk())
    for _ in range(10):
        log.add()
    log.upkeep.consider()
    await log.upkeep.close()
    log.upkeep.consider()
    await log.upkeep.close()
    assert log.snapshots() == ["0" * 20 + "-" + "0" * 20 + ".snap"]
    assert log.applier.machine.copies is None
