"""Memory is returned to the system after a backlog is drained, and once a minute."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftq_cluster.backends.memory_trimmer import MIN_FREED_BYTES as PART
from raftq_cluster.backends.memory_trimmer import MemoryTrimmer, trim_memory

pytestmark = pytest.mark.asyncio


async def test_memory_trimmer_trims_once_per_large_drop() -> None:
    held, calls = [0], list[str]()
    trimmer = MemoryTrimmer(lambda: held[-1], lambda: calls.append("trimmed"))
    steps = ((PART, 0), (2 * PART, 0), (PART + 1, 0), (PART, 1), (1, 1), (0, 2), (PART, 2))
    for value_bytes, expected in steps:
        held.append(value_bytes)
        trimmer.check()
        async with asyncio.timeout(30):
            while len(calls) < expected:
                await asyncio.sleep(0)
        assert len(calls) == expected


async def test_memory_trimmer_trims_each_minute_although_no_value_is_deleted() -> None:
    """Backups, snapshot transfers and connections free memory too. In a soak run, a node kept 24 MiB after 5 minutes."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    trims = list[int]()
    trimmer = MemoryTrimmer(lambda: 0, lambda: trims.append(second))
    for second in range(1, 151):  # noqa: B007 - the callback reads it
        trimmer.check()
        await asyncio.to_thread(int)  # the only thread has then run any trim
    assert trims == [60, 120]


async def test_trim_memory_runs_on_this_libc() -> None:
    trim_memory()
