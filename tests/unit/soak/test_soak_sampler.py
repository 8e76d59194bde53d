"""The soak test measures the level of a process's memory, whenever the process trims it."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from tests.chaos.timeline import MEMORY, MIB
from tests.soak import resources
from tests.soak.events import Event, Events, LoadEnded, Started

pytestmark = pytest.mark.asyncio

HOUR_S = 3_600
TRIM_S = 60.15  # a node's timer runs late, so its trims drift past the samples
LEVEL_MIB = 200

Measure = Callable[[float, float], Awaitable[resources.Trend]]


@pytest.fixture
def measure(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Measure:
    """Sample a process for an hour. After each trim, it regains 30 MiB within ten seconds."""

    async def measure(first_trim_s: float, leaked_mib: float) -> resources.Trend:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        events: list[Event] = [Started("a test", at_s=0), LoadEnded(0, at_s=HOUR_S)]

        def memory_mib() -> float:
            now_s = loop.time() - began_s
            regained_mib = min(30, 3 * ((now_s - first_trim_s) % TRIM_S))
            return LEVEL_MIB + regained_mib + leaked_mib * now_s / HOUR_S

        monkeypatch.setattr(resources, "usage", lambda _: {MEMORY: memory_mib()})
        monkeypatch.setattr(resources, "anonymous_bytes", lambda _: memory_mib() * MIB)
        traffic: Any = SimpleNamespace(
            record=lambda event: events.append(replace(event, at_s=loop.time() - began_s))
        )
        cluster: Any = SimpleNamespace(processes=dict)
        workers: Any = SimpleNamespace(running={"worker": SimpleNamespace(pid=1)})
        with suppress(TimeoutError):
            async with asyncio.timeout(HOUR_S):
                await resources.Sampler(traffic, cluster, workers, tmp_path).sample_processes()
        [trend] = resources.trends(Events(events))
        return trend

    return measure


async def test_level_of_memory_does_not_depend_on_the_time_of_the_trims(measure: Measure) -> None:
    assert (await measure(4, 0)).levels == pytest.approx([LEVEL_MIB] * 3, abs=1)


async def test_leak_is_found_while_the_trims_drift_towards_the_samples(measure: Measure) -> None:
    assert (await measure(0.5, 25)).keeps_growing
