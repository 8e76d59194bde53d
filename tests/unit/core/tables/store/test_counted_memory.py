"""What ``max_stored_bytes`` counts is close to the memory that the state takes, for every kind of task."""

import gc
import sys
import tracemalloc
from collections.abc import Callable

import pytest

from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from task_kinds import KINDS, Filler, counted_bytes, filled, restored, snapshot_of

TASKS = 700  # just above a size at which dicts grow
# The target is 1.3 for resident memory (``scripts/bench memory``), which includes the allocator's unused space.
MAX_RATIO = 1.2
# Links and texts outside ASCII are counted for their worst case. All nodes must count alike, although strings are
# smaller from Python 3.12 on.
MIN_RATIO = 0.55 if sys.version_info < (3, 12) else 0.5


@pytest.fixture(scope="module")
def _frozen_heap() -> None:
    """Keep each full collection from scanning what earlier tests have left, which takes a third of a second."""
    gc.collect()
    gc.freeze()


def allocated_bytes(make: Callable[[], Machine]) -> tuple[int, Machine]:
    # Only a full collection empties the free lists, whose objects tracemalloc would miss at first and count at the end.
    gc.collect()
    tracemalloc.start()
    try:
        machine = make()
        gc.collect()
        return tracemalloc.get_traced_memory()[0], machine
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.adds_no_coverage
@pytest.mark.usefixtures("_frozen_heap")
def test_memory_bytes_is_close_to_the_allocated_memory(kind: str, monkeypatch) -> None:
    monkeypatch.setattr("raftq_cluster.backends.status.UNCOUNTED_BYTES", 0)
    built = filled(kind, TASKS)
    chunks = snapshot_of(built)
    restored(chunks)  # with sys.monitoring, coverage allocates memory when a line first runs
    empty_bytes, _ = allocated_bytes(Machine)
    used_bytes, machine = allocated_bytes(lambda: restored(chunks))
    assert counted_bytes(machine) == counted_bytes(built)
    assert MIN_RATIO < (used_bytes - empty_bytes) / counted_bytes(machine) < MAX_RATIO


@pytest.mark.parametrize("kind", [kind for kind in KINDS if not kind.startswith("doc")])
def test_overhead_is_gone_with_the_tasks(kind: str) -> None:
    filler = Filler()
    machine = filler.machine = filled(kind, 200)
    for task in reversed(list(machine.tasks.values())):
        target = op.Delete(task.id, task.version, op.DeleteOptions(force=True))
        filler.apply(op.Modify(None, task.work.claimant, (), (), (target,), ()))
    assert (machine.overhead_bytes(), counted_bytes(machine)) == (0, 0)
