"""Measure whether other programs starve a chaos run of CPU. While they do, a delay says nothing about raftq.

A check that limits a delay asks :func:`was_starved`. A check that waits for progress multiplies its timeout by
:func:`patience`, so that a cluster that hangs is a violation on any machine. Unless :func:`measure` is running, the
process never counts as starved.
"""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

# The harness is starved if both limits are reached. Waiting alone is not enough: on two cores, the harness also waits
# for the run's own processes, and a node that spins must not excuse itself.
MIN_WAITING_SHARE: Final = 0.25  # of the time in which the harness wanted a core
MIN_OTHER_CORES: Final = 0.5  # the average number of cores that other programs used
STARVED_PATIENCE: Final = 4
_SAMPLE_S: Final = 2.0
_RECENT_NS: Final = 10_000_000_000


class Sample(NamedTuple):
    """The CPU counters at a time on the monotonic clock. Only the differences between samples have a meaning."""

    at_ns: int
    running_ns: int  # how long the harness's main thread has run
    waiting_ns: int  # how long that thread was ready to run, and had no core
    others_s: float  # the CPU time of everything but the harness and its descendants


class Delay(NamedTuple):
    """A finding that lack of CPU between two times on the monotonic clock could explain."""

    from_ns: int
    until_ns: int
    finding: str


samples: list[Sample] = []


async def measure() -> None:
    """Take samples until cancelled. Take none if the kernel has no scheduler statistics."""
    with suppress(FileNotFoundError):
        while True:
            samples.append(take_sample())
            await asyncio.sleep(_SAMPLE_S)


def take_sample() -> Sample:
    """Read the counters."""
    running_ns, waiting_ns, _ = map(int, Path("/proc/self/schedstat").read_text().split())
    harness = psutil.Process()
    own_s = 0.0
    for process in (harness, *harness.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            used = process.cpu_times()
            own_s += used.user + used.system + used.children_user + used.children_system
    machine = psutil.cpu_times()
    busy_s = machine.user + machine.nice + machine.system + machine.steal
    return Sample(time.monotonic_ns(), running_ns, waiting_ns, busy_s - own_s)


def was_starved(from_ns: int, until_ns: int) -> bool:
    """Return whether the harness was starved, on average, between the samples that enclose a period."""
    if not samples:
        return False
    first = next((sample for sample in reversed(samples) if sample.at_ns <= from_ns), samples[0])
    last = next((sample for sample in samples if sample.at_ns >= until_ns), samples[-1])
    waiting_ns = last.waiting_ns - first.waiting_ns
    wanted_ns = waiting_ns + last.running_ns - first.running_ns
    seconds = (last.at_ns - first.at_ns) / 1e9
    return (
        waiting_ns > MIN_WAITING_SHARE * wanted_ns
        and last.others_s - first.others_s > MIN_OTHER_CORES * seconds
    )


def patience() -> int:
    """Return the factor for a timeout or a number of attempts: 1, unless the harness has just been starved."""
    now_ns = time.monotonic_ns()
    return STARVED_PATIENCE if was_starved(now_ns - _RECENT_NS, now_ns) else 1
