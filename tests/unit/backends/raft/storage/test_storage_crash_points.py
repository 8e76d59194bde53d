"""A power cut at any disk write loses no durable data.

A workload is a random valid sequence of appends, truncations, votes, syncs, snapshots, installs and compactions. It is
cut at each call, with each kind of loss, and the recovered state is checked against what was durable. Then the node
continues and is cut again.
"""

import copy

import pytest
from tests.support.samples import bounded
from tests.support.virtual.disk import Loss, PowerCut, VirtualDisk
from tests.support.virtual.storage_checker import (
    StoreChecker,
    crash_and_check,
    live,
    open_store,
    sync,
)

STEPS = 60
LOSSES = list(Loss)


def calls_of_a_run(seed: int) -> int:
    disk = VirtualDisk(seed)
    assert live(disk, seed, STEPS) is not None
    return disk.calls


def cut_twice(seed: int, cut_at: int, loss: Loss) -> None:
    """Run, crash, continue, and crash again at a random call with a random loss."""
    disk = VirtualDisk(1000 * seed + cut_at)
    disk.cut_at = cut_at
    store = crash_and_check(disk, live(disk, seed, STEPS), loss)
    between = StoreChecker(store)
    if disk.rng.random() < 0.5:
        store.close()
    disk.kill()
    disk.cut_at = disk.calls + disk.rng.randint(1, 60)
    again = live(disk, seed + 1, STEPS) or between
    crash_and_check(disk, again, disk.rng.choice(LOSSES))


def cut_while_recovering(seed: int, cut_at: int, loss: Loss) -> None:
    """Crash, and crash again at every call of the recovery; the second recovery succeeds."""
    disk = VirtualDisk(1000 * seed + cut_at)
    disk.cut_at = cut_at
    checker = live(disk, seed, STEPS)
    if disk.rng.random() < 0.3:
        disk.kill()
    else:
        disk.cut_power(loss)
    for call in range(1, 100):
        copied = copy.deepcopy(disk)
        copied.rng.seed(call)
        copied.cut_at = copied.calls + call
        try:
            open_store(copied)
        except PowerCut:
            crash_and_check(copied, checker, copied.rng.choice(LOSSES))
            write_one_more(copied)
        else:
            return
    pytest.fail("a recovery does not end")


def write_one_more(disk: VirtualDisk) -> None:
    """A recovered node works: what it writes next is there after one more crash."""
    disk.kill()
    store = open_store(disk)
    index = store.wal.append(99, b"one more")
    sync(store)
    disk.cut_power(Loss.EVERYTHING)
    assert open_store(disk).wal.memory.entry(index) == (99, b"one more")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, bounded(2, 6)))
def test_store_survives_power_cut_at_any_call(seed: int) -> None:
    for cut_at in range(1, calls_of_a_run(seed) + 1):
        # One kind of loss at each call, the next one at its neighbour.
        for loss in bounded([LOSSES[cut_at % len(LOSSES)]], LOSSES):
            cut_twice(seed, cut_at, loss)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3, bounded(4, 8)))
def test_store_survives_power_cut_at_any_call_of_recovery(seed: int) -> None:
    for cut_at in range(5, calls_of_a_run(seed) + 1, bounded(26, 3)):
        cut_while_recovering(seed, cut_at, LOSSES[cut_at % len(LOSSES)])


def test_crash_scenario_makes_every_kind_of_disk_call() -> None:
    disk = VirtualDisk(1)
    live(disk, 1, STEPS)
    assert {"create", "allocate", "write", "sync_data", "sync", "rename", "unlink"} <= set(
        disk.seen
    )
