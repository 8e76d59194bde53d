"""The timeline of a run: the requests, the faults, and the resource usage of each process.

All times are those of the monotonic clock, which the processes of a machine share.
"""

import asyncio
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from process_usage import anonymous_bytes, directory_bytes
from tests.chaos.availability import Span
from tests.checkers.history import DONE, History
from tests.support.processes.node import NodeProcess

MIB: Final = 1 << 20
MEMORY: Final = "memory (MiB)"
DISK: Final = "disk (MiB)"
DESCRIPTORS: Final = "file descriptors"
THREADS: Final = "threads"
_SAMPLE_S: Final = 1.0
_LONG_POLLS: Final = frozenset({"claim", "deq"})


class Sample(NamedTuple):
    """One measurement of a process's resource usage."""

    at_s: float
    process: str
    resource: str
    value: float


@dataclass
class Timeline:
    """The data of the charts. Requests are grouped by the second in which they ended."""

    acknowledged: defaultdict[tuple[int, str], int] = field(
        default_factory=partial(defaultdict, int)
    )
    latencies_s: defaultdict[int, "array[float]"] = field(
        default_factory=partial(defaultdict, partial(array, "f"))
    )
    spans: list[Span] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)

    def add_request(self, kind: str, began_s: float, ended_s: float, *, is_timed: bool) -> None:
        """Count an acknowledged request. Record its latency only if ``is_timed``, which is false for long polls."""
        self.acknowledged[int(ended_s), kind] += 1
        if is_timed:
            self.latencies_s[int(ended_s)].append(ended_s - began_s)

    def add_round(self, history: History, spans: list[Span]) -> None:
        """Add the requests and faults of a chaos round."""
        self.spans += spans
        for call in history.calls:
            if call.status == DONE:
                began_s = call.began_ns / 1e9
                ended_s = call.ended_ns / 1e9
                self.add_request(call.kind, began_s, ended_s, is_timed=call.kind not in _LONG_POLLS)

    async def sample(self, nodes: Callable[[], Mapping[str, NodeProcess]]) -> None:
        """Measure the running nodes once a second, until cancelled."""
        while True:
            for name, node in list(nodes().items()):
                if node.is_running:
                    used = await asyncio.to_thread(usage, node.pid, node.data_dir)
                    self.samples += [
                        Sample(time.monotonic(), name, *measurement) for measurement in used.items()
                    ]
            await asyncio.sleep(_SAMPLE_S)


def usage(pid: int, data_dir: Path | None = None) -> dict[str, float]:
    """Return a process's usage of each resource, or an empty dict if the process has exited."""
    with suppress(OSError):
        used: dict[str, float] = {
            DESCRIPTORS: len(list(Path(f"/proc/{pid}/fd").iterdir())),
            THREADS: len(list(Path(f"/proc/{pid}/task").iterdir())),
            MEMORY: anonymous_bytes(pid) / MIB,
        }
        if data_dir is not None:
            used[DISK] = directory_bytes(data_dir) / MIB
        if used[MEMORY]:
            return used
    return {}
