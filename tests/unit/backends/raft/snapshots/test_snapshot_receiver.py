"""The follower's side of a snapshot transfer, with a fake leader."""

import errno

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.virtual.disk import Fault, Loss, PowerCut, VirtualDisk
from tests.support.virtual.snapshot_pair import (
    MEMBERS,
    SEGMENT_BYTES,
    TERM,
    Follower,
    machine_with,
    snapshot_of,
)

from raftq_cluster.backends.raft.log_entries import encode_snapshot_meta
from raftq_cluster.backends.raft.snapshots.receiver import PAUSE_S, SILENT_S
from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.codec.snapshots import encode_chunk
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.snapshots.snapshot import HEAD, VERSION

pytestmark = pytest.mark.asyncio

IDS = [f"t{number:02d}" for number in range(40)]
RECEIVER = "raftq_cluster.backends.raft.snapshots.receiver"
RAW = snapshot_of(50, IDS)
SIZE = len(RAW)


@pytest.fixture
def disk():
    return VirtualDisk()


async def test_receiver_replaces_state_and_log(disk):
    follower = Follower(disk)
    follower.add("old")
    await follower.take_all(RAW)
    assert follower.applier.machine.digest() == machine_with(50, IDS).digest()
    assert (follower.applier.index, follower.applier.members) == (50, MEMBERS)
    assert follower.acked() == SIZE
    assert follower.names() == [f"{50:020d}-{3:020d}.snap"]
    assert follower.failures == []


async def test_installed_snapshot_survives_power_cut(disk):
    follower = Follower(disk)
    await follower.take_all(RAW)
    follower.sync()
    disk.cut_power(Loss.EVERYTHING)
    assert Follower(disk).ids() == IDS


async def test_receiver_acknowledges_chunks_and_last_byte_after_install(disk):
    follower = Follower(disk)
    assert follower.give(RAW, 0, 100) == 100
    assert follower.give(RAW, 100, 300) == 300
    assert follower.give(RAW, 300, SIZE) is None
    assert follower.give(RAW, SIZE - 1, SIZE) is None
    await follower.rest()
    assert follower.acked() == SIZE
    assert follower.give(RAW, SIZE - 1, SIZE) == SIZE


async def test_receiver_rejects_gap_and_reports_offset(disk):
    follower = Follower(disk)
    follower.give(RAW, 0, 100)
    assert follower.give(RAW, 101, 300) == 100
    assert follower.give(RAW, 100, 300) == 300


async def test_receiver_skips_duplicate_bytes(disk):
    follower = Follower(disk)
    follower.give(RAW, 0, 300)
    assert follower.give(RAW, 0, 300) == 300
    assert follower.give(RAW, 200, 400) == 400
    assert follower.give(RAW, 400, SIZE) is None
    await follower.rest()
    assert follower.ids() == IDS


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.tuples(st.integers(0, SIZE - 1), st.integers(1, 3_000)), max_size=30),
    st.integers(1_500, 4_000),
)
async def test_receiver_handles_reordered_and_repeated_chunks(noise, step):
    follower = Follower(VirtualDisk())
    opened = len(follower.disk.opened)
    held = 0
    for offset, size in noise:
        acked = follower.give(RAW, offset, offset + size)
        assert acked is None or held <= acked <= max(held, offset + size)
        held = held if acked is None else acked
        await follower.rest()
    while follower.applier.index != 50:  # and a leader that resumes at the acknowledged offset
        follower.give(RAW, held, held + step)
        await follower.rest()
        held = min(held + step, SIZE - 1)
    assert follower.ids() == IDS
    assert len(follower.disk.opened) == opened


@pytest.mark.parametrize(
    "bad",
    [
        {"offset": SIZE, "data": b"x"},
        {"offset": SIZE - 1, "data": b"xy"},
        {"data": b""},
        {"size": 0},
        {"offset": 2**64 - 1, "data": b"x"},
    ],
)
async def test_receiver_raises_peer_error_on_invalid_chunk(disk, bad):
    follower = Follower(disk)
    with pytest.raises(PeerError):
        follower.give(RAW, 0, 100, **bad)
    assert follower.names() == [f"{0:020d}-{0:020d}.snap"]


# --- what is no news ---------------------------------------------------------------------------------


async def test_receiver_acknowledges_stale_snapshot_without_transfer(disk):
    follower = Follower(disk)
    for number in range(4):
        follower.add(f"{number}")
    assert follower.give(RAW, 0, 100, index=4, snapshot_term=9) == SIZE
    assert follower.give(RAW, 0, 100, index=5, snapshot_term=9) == 100


async def test_receiver_keeps_log_tail_if_log_has_snapshot_entry(disk):
    follower = Follower(disk)
    for number in range(4):
        follower.append(f"{number}")
    assert follower.give(RAW, 0, 100, index=3, snapshot_term=3) == SIZE
    assert follower.store.wal.memory.last_index == 4


async def test_receiver_replaces_log_whose_entry_has_another_term(disk):
    follower = Follower(disk)
    for number in range(4):
        follower.append(f"{number}", term=2)
    await follower.take_all(snapshot_of(3, IDS), index=3)
    log = follower.store.wal.memory
    assert (log.last_index, log.last_term, follower.ids()) == (3, 3, IDS)


async def test_receiver_skips_install_overtaken_by_commit(disk):
    follower = Follower(disk)
    raw = snapshot_of(2, IDS)
    follower.give(raw, 0, len(raw), index=2)
    for id_ in "abc":  # while another thread reads the snapshot
        follower.add(id_)
    await follower.rest()
    assert follower.ids() == ["a", "b", "c"]
    assert follower.give(raw, len(raw) - 1, len(raw), index=2) == len(raw)
    assert follower.failures == []


async def test_receiver_keeps_uncommitted_entries_that_overtake_install(disk):
    follower = Follower(disk)
    raw = snapshot_of(2, IDS)
    follower.give(raw, 0, len(raw), index=2)
    for id_ in "abc":  # while another thread reads the snapshot
        follower.append(id_)
    await follower.rest()
    assert (follower.ids(), follower.store.wal.memory.last_index) == (IDS, 3)


# --- leaders that change their minds -----------------------------------------------------------------


@pytest.mark.parametrize("other", [{"peer": "n3"}, {"term": TERM + 1}])
async def test_receiver_never_mixes_bytes_of_two_terms(disk, other):
    follower = Follower(disk)
    follower.give(RAW, 0, 3_000)
    assert follower.give(RAW, 3_000, 4_000, **other) is None  # what is here is thrown away first
    await follower.rest()
    assert follower.give(RAW, 3_000, 4_000, **other) == 0
    await follower.take_all(RAW, **other)
    assert follower.ids() == IDS


async def test_receiver_replaces_partial_snapshot_with_newer(disk):
    follower = Follower(disk)
    newer = snapshot_of(60, [*IDS, "new"])
    follower.give(RAW, 0, 3_000)
    follower.give(newer, 0, 1_000, index=60)
    await follower.rest()
    await follower.take_all(newer, index=60)
    assert follower.applier.index == 60
    assert "new" in follower.ids()
    assert len(follower.names()) == 1


async def test_receiver_defers_newer_snapshot_during_install(disk):
    follower = Follower(disk)
    newer = snapshot_of(60, [*IDS, "new"])
    follower.give(RAW, 0, SIZE)
    assert follower.give(newer, 0, 1_000, index=60) is None
    await follower.rest()
    assert follower.applier.index == 50
    await follower.take_all(newer, index=60)
    assert follower.applier.index == 60


async def test_receiver_restarts_on_smaller_size(disk):
    follower = Follower(disk)
    other = snapshot_of(50, IDS, chunk_records=3)
    assert len(other) != SIZE
    follower.give(RAW, 0, 3_000)
    follower.give(other, 3_000, 4_000)
    await follower.rest()
    assert follower.give(other, 3_000, 4_000) == 0


async def test_receiver_discards_transfer_once_log_has_caught_up(disk, monkeypatch):
    """Otherwise the partial file would keep a small disk full for another ``SILENT_S``."""
    monkeypatch.setattr(f"{RECEIVER}.SYNC_BYTES", 1_000)
    follower = Follower(disk)
    follower.give(snapshot_of(2, IDS), 0, 3_000, index=2)
    await follower.rest()
    for files in (2, 1):
        follower.add(f"with {files} files")
        follower.receiver.tick()
        await follower.rest()
        assert len(follower.names()) == files


async def test_receiver_discards_stalled_transfer(disk, monkeypatch):
    monkeypatch.setattr(f"{RECEIVER}.SYNC_BYTES", 1_000)
    follower = Follower(disk)
    opened = len(disk.opened)
    follower.give(RAW, 0, 3_000)
    await follower.rest()
    follower.seconds += SILENT_S - 1
    follower.receiver.tick()
    await follower.rest()
    assert len(follower.names()) == 2
    follower.seconds += 2
    follower.receiver.tick()
    await follower.rest()
    assert follower.names() == [f"{0:020d}-{0:020d}.snap"]
    assert len(disk.opened) == opened


# --- what is wrong -----------------------------------------------------------------------------------


def broken():
    """Snapshots that must not be installed, and why."""
    flipped = bytearray(RAW)
    flipped[SIZE // 2] ^= 1
    yield "a chunk is damaged", bytes(flipped)
    yield "the trailer is damaged", RAW[:-1] + b"?"
    yield "the header is damaged", snapshot_of(49, IDS)
    yield "a chunk is damaged", RAW[:200] + RAW[300:]
    yield "the snapshot is cut off", RAW[:-1]
    yield "the trailer is damaged", RAW + b"?"


@pytest.mark.parametrize(("why", "raw"), list(broken()))
async def test_receiver_rerequests_corrupt_snapshot(disk, caplog, why, raw):
    follower = Follower(disk)
    follower.add("old")
    opened = len(disk.opened)
    await follower.take_all(raw)
    assert why in caplog.text
    assert follower.ids() == ["old"]
    assert (follower.names(), len(disk.opened)) == ([f"{0:020d}-{0:020d}.snap"], opened)
    assert follower.give(RAW, SIZE - 1, SIZE) is None
    follower.seconds += PAUSE_S
    assert follower.give(RAW, SIZE - 1, SIZE) == 0
    await follower.take_all(RAW)
    assert follower.ids() == IDS
    assert follower.failures == []


def raw_of(chunks, config):
    writer = Follower(VirtualDisk()).store.snapshots.begin(50, 3, config)
    for chunk in chunks:
        writer.write(chunk)
    writer.finish()
    return writer._files.content(writer._directory / f"{50:020d}-{3:020d}.snap")


@pytest.mark.parametrize(
    "chunks",
    [
        [b"\xc1"],
        [encode_chunk([(99, "unknown")])],
        [encode_chunk(records) for records in Machine().snapshot()][:0],
        [encode_chunk(records) for records in machine_with(51, IDS).snapshot()],
    ],
)
async def test_receiver_never_installs_unreadable_state(disk, caplog, chunks):
    follower = Follower(disk)
    await follower.take_all(raw_of(chunks, b"\x90"))
    assert "is refused" in caplog.text
    assert follower.names() == [f"{0:020d}-{0:020d}.snap"]
    assert (follower.applier.index, follower.failures) == (0, [])


ROW = ("x", 0, "/q", 1, b"", 0, "", 0, 0, 0, "", 1, 1, 0, "", 0)
QUEUE = (2, "/q", 1, False)


@pytest.mark.parametrize(
    "records",
    [
        [(0, 1, None, 1, 7, 0), (6, 1)],
        [(0, 1, 50, 1, 7, 0), QUEUE, (3, {}, ROW), (6, 3)],
        [(0, 1, 50, 1, 7, 0), QUEUE, (3, 1, (*ROW[:3], "soon", *ROW[4:])), (6, 3)],
        [(0, 1, 50, 1, 7, 0), (5, "key", b"m", 1, 1, 1, ((7,),)), (6, 2)],
    ],
)
async def test_receiver_rejects_wrongly_typed_state_without_stopping_node(disk, caplog, records):
    follower = Follower(disk)
    await follower.take_all(raw_of([encode_chunk(records)], encode_snapshot_meta(MEMBERS, 1)))
    assert "malformed records" in caplog.text
    assert (follower.applier.index, follower.failures) == (0, [])


async def test_receiver_stops_node_on_other_snapshot_version(disk):
    follower = Follower(disk)
    chunks = [encode_chunk([(HEAD, VERSION + 1)])]
    await follower.take_all(raw_of(chunks, encode_snapshot_meta(MEMBERS, 1)))
    (failure,) = follower.failures
    assert f"a snapshot of version {VERSION + 1}, and this one reads" in failure
    assert follower.applier.index == 0


async def test_receiver_postpones_snapshot_without_space(disk, caplog):
    follower = Follower(disk)
    disk.room_bytes = SEGMENT_BYTES + SIZE - 1
    assert follower.give(RAW, 0, 1_000) is None
    assert "no space for the leader's snapshot" in caplog.text
    assert follower.receiver.is_disk_full
    disk.room_bytes += 1
    assert follower.give(RAW, 0, 1_000) is None
    follower.seconds += PAUSE_S
    await follower.take_all(RAW)
    assert follower.ids() == IDS


async def test_receiver_reports_no_full_disk_once_it_has_installed(disk):
    follower = Follower(disk)
    reported = []
    follower.receiver.on_installed = lambda: reported.append(follower.receiver.is_disk_full)
    disk.room_bytes = SEGMENT_BYTES + SIZE - 1
    follower.give(RAW, 0, 1_000)
    disk.room_bytes += 1
    follower.seconds += PAUSE_S
    await follower.take_all(RAW)
    assert reported == [False]


async def test_receiver_retries_within_five_seconds_of_regaining_space(disk):
    follower = Follower(disk)
    disk.room_bytes = 0
    assert follower.give(RAW, 0, 1_000) is None
    disk.room_bytes = SEGMENT_BYTES + SIZE
    follower.seconds += 5.0
    await follower.take_all(RAW)
    assert follower.ids() == IDS


async def test_receiver_restarts_transfer_after_disk_fills(disk, monkeypatch):
    monkeypatch.setattr(f"{RECEIVER}.SYNC_BYTES", 2_000)
    follower = Follower(disk)
    opened = len(disk.opened)
    follower.give(RAW, 0, 1_000)
    disk.faults.append(Fault("write", errno.ENOSPC, name=".new"))
    assert follower.give(RAW, 1_000, 2_000) is None
    await follower.rest()
    assert (follower.names(), len(disk.opened)) == ([f"{0:020d}-{0:020d}.snap"], opened)
    assert follower.give(RAW, 2_000, 3_000) is None
    follower.seconds += PAUSE_S
    assert follower.give(RAW, 2_000, 3_000) == 0
    await follower.take_all(RAW)
    assert (follower.ids(), follower.failures) == (IDS, [])


async def test_receiver_discards_snapshot_that_leaves_no_space_for_the_log(disk):
    """Installing it could fail. The file would then stay, and keep the node from clearing its value files."""
    follower = Follower(disk)
    follower.give(RAW, 0, SIZE)
    disk.room_bytes = SEGMENT_BYTES - 1
    await follower.rest()
    assert follower.names() == [f"{0:020d}-{0:020d}.snap"]
    assert follower.receiver.is_disk_full
    follower.seconds += PAUSE_S
    disk.room_bytes = SEGMENT_BYTES + SIZE
    follower.give(RAW, 0, SIZE)
    disk.room_bytes = SEGMENT_BYTES
    await follower.rest()
    assert (follower.ids(), follower.failures) == (IDS, [])


@pytest.mark.parametrize("call", ["sync", "rename", "sync_directory"])
async def test_receiver_stops_node_on_io_error(disk, call):
    follower = Follower(disk)
    disk.faults.append(Fault(call, errno.EIO, name="snapshots"))
    await follower.take_all(RAW)
    assert len(follower.failures) == 1
    assert "Input/output error" in follower.failures[0]
    assert follower.applier.index == 0


async def test_receiver_stops_node_on_failed_install(disk, caplog):
    follower = Follower(disk)
    follower.applier.replace = lambda *_: 1 / 0
    await follower.take_all(RAW)
    assert "ZeroDivisionError" in follower.failures[0]
    assert "installing a snapshot has failed" in caplog.text


# --- beside the node's own snapshots -----------------------------------------------------------------


async def test_install_aborts_own_snapshot(disk):
    follower = Follower(disk, min_bytes_between=5_000)
    for number in range(30):
        follower.add(f"{number}")
    follower.upkeep.consider()
    follower.give(RAW, 0, SIZE)
    await follower.rest()
    assert follower.applier.index == 50
    assert follower.names() == [f"{50:020d}-{3:020d}.snap"]
    assert follower.applier.machine.copies is None


async def test_install_resets_next_snapshot_threshold(disk):
    follower = Follower(disk, min_bytes_between=5_000)
    await follower.take_all(RAW)
    due = max(5_000, SIZE) // 1_050
    for number in range(due - 1):
        follower.add(f"new {number}")
        follower.upkeep.consider()
        await follower.rest()
    assert follower.names() == [f"{50:020d}-{3:020d}.snap"]
    for number in range(3):
        follower.add(f"newer {number}")
        follower.upkeep.consider()
        await follower.rest()
    assert follower.names() != [f"{50:020d}-{3:020d}.snap"]


async def test_receiver_close_finishes_install_and_drops_partial_file(disk):
    follower = Follower(disk)
    follower.give(RAW, 0, SIZE)
    await follower.receiver.close()
    assert follower.applier.index == 50
    other = Follower(VirtualDisk())
    other.give(RAW, 0, 1_000)
    await other.receiver.close()
    assert other.names() == [f"{0:020d}-{0:020d}.snap"]
    assert other.give(RAW, 0, 1_000) is None


# --- power cuts --------------------------------------------------------------------------------------


async def receive_until_cut(disk, cut):
    """Receive a snapshot, and return the number of disk calls."""
    follower = Follower(disk)
    follower.add("old")
    before = disk.calls
    disk.cut_at = before + cut if cut else None
    try:
        await follower.take_all(RAW, step=2_000)
        follower.sync()
        follower.add("behind")
    except PowerCut:
        pass
    return disk.calls - before


@pytest.mark.slow
@pytest.mark.parametrize("loss", list(Loss))
async def test_install_is_atomic_under_power_cut_at_any_call(loss):
    calls = await receive_until_cut(VirtualDisk(), 0)
    assert calls > 10
    met = set()
    for cut in range(1, calls + 1):
        disk = VirtualDisk(seed=cut)
        await receive_until_cut(disk, cut)
        disk.cut_power(loss)
        after = Follower(disk)
        met.add(tuple(after.ids()))
        assert after.ids() in (["old"], IDS, sorted([*IDS, "behind"]))
        await after.take_all(RAW)
        assert set(after.ids()) >= set(IDS)
        assert not [name for name in after.names() if name.endswith(".new")]
    assert len(met) >= 2
