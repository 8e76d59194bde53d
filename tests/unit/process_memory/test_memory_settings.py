"""The garbage collector frees old reference cycles, but never traverses a large state while the node serves."""

import ctypes
import subprocess
import sys
from typing import Final

import pytest
from tests.support.processes.node import child_environment

GROWTH: Final = """
import gc
from raftq_cluster.process_memory import tune_memory

tune_memory()
first, second, _ = gc.get_threshold()
most = 0

def look(phase, info):
    global most
    if phase == "start":
        young = sum(len(gc.get_objects(place)) for place in range(info["generation"] + 1))
        most = max(most, young)

gc.callbacks.append(look)
tasks = [[] for _ in range(first * (second + 4))]  # one collection of the second generation is sure
print(most)
"""
MAX_LOOKED_THROUGH: Final = 60_000  # 10 to 20 ms
# Serves until the node is ready, then drops a cycle that is in the oldest generation. Prints whether it was freed.
OLD_CYCLE: Final = """
import asyncio, gc, os, sys, weakref
from raftq_cluster import process_memory
from raftq_cluster.process import cli, main

class Connection: ...

async def drop_old_cycle():
    state = [[] for _ in range(int(sys.argv[1]))]
    connection = Connection()
    connection.itself, reference = connection, weakref.ref(connection)
    gc.collect(1)
    del connection
    for _ in range(10):
        await asyncio.sleep(0)
    print(reference() is None, flush=True)
    os._exit(0)

process_memory.CHECK_INTERVAL_S, process_memory.CHECKS_PER_CLEANUP = 0, 5
tasks = []
main.print_ready = lambda *_: tasks.append(asyncio.ensure_future(drop_old_cycle()))
cli.raftqd(["--backend", "memory", "--http", "127.0.0.1:0", "--text", "127.0.0.1:0"])
"""
# Leaks 100,000 frozen cycles, each with a value of the given size. Prints the growth of the heap before and after a
# collection of the whole heap, and the number of objects that are not frozen in the end.
FROZEN_CYCLES: Final = """
import gc, sys
from raftq_cluster.process_memory import collect_whole_heap, heap_bytes

before = heap_bytes()
cycles = [[bytes(int(sys.argv[1]))] for _ in range(100_000)]
for cycle in cycles:
    cycle.append(cycle)
gc.freeze()
del cycles, cycle
gc.collect()
print(heap_bytes() - before)
collect_whole_heap()
print(heap_bytes() - before, len(gc.get_objects()))
"""


def output_of(script: str, *arguments: str) -> str:
    return subprocess.run(
        [sys.executable, "-c", script, *arguments],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    ).stdout.strip()


@pytest.mark.slow
def test_gc_scans_bounded_part_of_growing_state() -> None:
    assert 0 < int(output_of(GROWTH)) <= MAX_LOOKED_THROUGH


@pytest.mark.slow
@pytest.mark.parametrize(("objects", "is_freed"), [(0, True), (1_000_000, False)])
def test_node_runs_full_collections_unless_its_state_is_large(objects: int, is_freed: bool) -> None:
    assert output_of(OLD_CYCLE, str(objects)) == str(is_freed)


@pytest.mark.parametrize("value_bytes", [100, 1_000])
def test_collect_whole_heap_frees_frozen_cycles_that_heap_bytes_counts(value_bytes: int) -> None:
    if value_bytes > 512 and not hasattr(ctypes.CDLL(None), "mallinfo2"):
        pytest.skip("only glibc reports the size of large objects")
    leaked_bytes, left_bytes, unfrozen = map(
        int, output_of(FROZEN_CYCLES, str(value_bytes)).split()
    )
    assert 1 < leaked_bytes / (100_000 * value_bytes) < 3
    assert left_bytes < leaked_bytes / 100
    assert unfrozen < 100
