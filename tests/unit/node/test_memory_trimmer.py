"""Memory is returned to the system after a backlog is drained, and not while it grows."""

import asyncio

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


async def test_trim_memory_runs_on_this_libc() -> None:
    trim_memory()
