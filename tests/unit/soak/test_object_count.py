"""The soak test counts the objects that are in use, and not those on CPython's free lists."""

import subprocess
import sys

from tests.support.processes.node import REPOSITORY

# In a process of its own, because the threads of other tests would change the count.
PROGRAM = """
import gc
from tests.chaos.raftqd import count_objects

gc.collect()  # empties the free lists
gc.disable()
before = count_objects()
tuples = [tuple([None] * length) for length in range(1, 11) for _ in range(2_000)]
in_use = count_objects()
del tuples
print(in_use - before, count_objects() - before)
"""


def test_count_objects_ignores_freed_tuples() -> None:
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=REPOSITORY)
    in_use, freed = map(int, printed.split())
    assert abs(in_use - 20_000) < 500
    assert abs(freed) < 500
