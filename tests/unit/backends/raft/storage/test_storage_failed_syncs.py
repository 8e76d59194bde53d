"""After a failed sync and a restart, everything that the node considers durable is on disk.

The kernel keeps the unwritten pages in its cache and marks them clean, so a later sync succeeds without writing them.
The workloads are those of the crash tests. Each sync fails once, and a power cut follows the restart.
"""

import errno
from contextlib import suppress

import pytest
from tests.support.virtual.disk import Fault, Loss, VirtualDisk
from tests.support.virtual.storage_checker import (
    StoreChecker,
    Workload,
    crash_and_check,
    open_store,
    sync,
)
from tests.support.virtual.wal_node import WalNode

from raftq_cluster.backends.raft.storage import wal
from raftq_cluster.backends.raft.storage.errors import StorageFailedError
from raftq_cluster.backends.raft.storage.records import MARK_BYTES
from raftq_cluster.backends.raft.storage.segments import LogDirectory
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.backends.raft.storage.wal_recovery import ByteRange

STEPS = 60
VOTE_BYTES = 8192  # both copies
LOSSES = list(Loss)
CALLS = ["sync_data", "sync"]


def live(disk: VirtualDisk, seed: int) -> StoreChecker | None:
    """Open the store and run until the end or a failure; None if opening failed."""
    try:
        checker = StoreChecker(open_store(disk))
    except StorageFailedError:
        return None
    with suppress(StorageFailedError):
        Workload(checker, seed).run(STEPS)
    return checker


def started_again(disk: VirtualDisk, call: str) -> Store:
    """As a supervisor does it; sometimes the disk fails again meanwhile."""
    disk.kill()
    if disk.rng.random() < 0.5:
        disk.faults.append(Fault(call, errno.EIO, after=disk.rng.randint(0, 2)))
        with suppress(StorageFailedError):
            open_store(disk)
        disk.kill()
    return open_store(disk)


def fail_and_cut(seed: int, call: str, after: int, loss: Loss) -> None:
    disk = VirtualDisk(1000 * seed + after)
    disk.faults.append(Fault(call, errno.EIO, after=after))
    checker = live(disk, seed)
    assert not disk.faults or disk.faults[0].times == 0
    store = started_again(disk, call)
    if checker is not None:
        checker.check(store)
    between = StoreChecker(store)
    Workload(between, seed + 1).run(disk.rng.choice((0, 1, 3, 10)))
    crash_and_check(disk, between, loss)


def syncs_of_a_run(seed: int, call: str) -> int:
    disk = VirtualDisk(seed)
    live(disk, seed)
    return disk.seen[call]


def fail_at_every_sync(seed: int, call: str) -> None:
    for after in range(syncs_of_a_run(seed, call)):
        fail_and_cut(seed, call, after, LOSSES[after % len(LOSSES)])


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("seed", range(1, 9))
def test_store_survives_power_cut_after_any_failed_sync(seed: int, call: str) -> None:
    fail_at_every_sync(seed, call)


def only_synced_again(directory: LogDirectory, stretch: ByteRange) -> None:
    file = directory.files.open(directory.path(stretch.number))
    file.sync_data()
    file.close()


def test_failed_sync_scenario_catches_mutant_that_only_resyncs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(wal, "_rewrite", only_synced_again)
    with pytest.raises(AssertionError):
        fail_at_every_sync(1, "sync_data")


def failed(disk: VirtualDisk, store: Store) -> None:
    disk.faults.append(Fault("sync_data", errno.EIO))
    with pytest.raises(StorageFailedError):
        sync(store)
    disk.faults.clear()


@pytest.mark.parametrize("times", [1, 2])
def test_vote_read_at_restart_survives_earlier_failed_syncs(times: int) -> None:
    for seed in range(10):
        disk = VirtualDisk(seed)
        store = open_store(disk)
        store.wal.append(1, b"entry")
        sync(store)
        store.hard_state.set(2, "n2")
        failed(disk, store)
        for _ in range(times):
            disk.kill()
            store = open_store(disk)
        told = store.hard_state.term, store.hard_state.voted_for
        disk.cut_power(Loss.EVERYTHING)
        store = open_store(disk)
        assert (store.hard_state.term, store.hard_state.voted_for) == told


def test_recovery_rewrites_only_records_after_last_sync_mark() -> None:
    node = WalNode()
    node.append(b"synced" * 100)
    node.sync()
    node.append(b"marked" * 100)
    node.sync()
    before = node.disk.seen["bytes written"]
    node.restart()
    assert 600 < node.disk.seen["bytes written"] - before < 800


def test_recovery_rewrites_nothing_after_clean_close() -> None:
    disk = VirtualDisk()
    store = open_store(disk)
    store.wal.append(1, b"entry" * 100)
    store.close()
    before = disk.seen["bytes written"]
    open_store(disk)
    assert disk.seen["bytes written"] - before <= VOTE_BYTES + MARK_BYTES
