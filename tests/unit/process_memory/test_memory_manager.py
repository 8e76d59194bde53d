"""Memory is returned to the system after a backlog is drained and once a minute, and a cancelled wait keeps none."""

import asyncio
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftq_cluster.backends.status import Load
from raftq_cluster.process_memory import CHECK_INTERVAL_S, MemoryManager, trim_memory, wait_any
from raftq_cluster.process_memory import MIN_FREED_BYTES as PART

pytestmark = pytest.mark.asyncio


async def test_memory_manager_trims_once_per_large_drop() -> None:
    held, calls = [0], list[str]()
    manager = MemoryManager(lambda: Load(0, held[-1], 0, 0), lambda: calls.append("trimmed"))
    steps = ((PART, 0), (2 * PART, 0), (PART + 1, 0), (PART, 1), (1, 1), (0, 2), (PART, 2))
    for value_bytes, expected in steps:
        held.append(value_bytes)
        manager.check()
        async with asyncio.timeout(30):
            while len(calls) < expected:
                await asyncio.sleep(0)
        assert len(calls) == expected


async def test_memory_manager_trims_each_minute_although_no_value_is_deleted() -> None:
    """Backups, snapshot transfers and connections free memory too.

    In a soak run, a node kept 24 MiB after 5 minutes.
    """
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    trims = list[int]()
    manager = MemoryManager(lambda: Load(0, 0, 0, 0), lambda: trims.append(second))
    for second in range(1, 151):  # noqa: B007 - the callback reads it
        for _ in range(round(1 / CHECK_INTERVAL_S)):
            manager.check()
        await asyncio.to_thread(int)  # the only thread has then run any trim
    assert trims == [60, 120]


async def test_trim_memory_runs_on_this_libc() -> None:
    trim_memory()


async def test_task_cancelled_in_a_wait_is_freed_without_a_collection() -> None:
    """With ``asyncio.wait`` it is not: in Python 3.14 and 3.15, ``_wait`` in Lib/asyncio/tasks.py holds the task."""
    task = asyncio.create_task(wait_any([asyncio.Future()]))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.sleep(0)
    assert task.cancelled()
    reference = weakref.ref(task)
    del task
    assert reference() is None
