"""The discrete-event core of the simulation: virtual time, randomness and the trace.

Time is an integer number of nanoseconds, and jumps from one event to the next. All randomness derives from one seed, in
independent named streams, so that omitting a fault changes no other stream.
"""

import heapq
from collections import deque
from collections.abc import Callable
from hashlib import blake2b
from random import Random
from typing import Final

NS_PER_S: Final = 1_000_000_000
NS_PER_MS: Final = 1_000_000
_TRACE_LINES: Final = 4_000  # lines of the trace that are kept for a report


class Event:
    """A scheduled action, which can be cancelled."""

    __slots__ = ("action", "at_ns")

    def __init__(self, at_ns: int, action: Callable[[], None]) -> None:
        self.at_ns = at_ns
        self.action: Callable[[], None] | None = action

    def cancel(self) -> None:
        self.action = None


class World:
    """The event queue and the true time, from which the clocks of the nodes may deviate."""

    def __init__(self, seed: str) -> None:
        self.seed = seed
        self.now_ns = 0
        self.events = 0
        # Whether a simulated process is in the middle of an iteration of its event loop.
        self.is_in_turn = False
        self._heap: list[tuple[int, int, Event]] = []
        self._count = 0
        self._hash = blake2b(digest_size=16)
        self.tail: deque[str] = deque(maxlen=_TRACE_LINES)

    @property
    def now_s(self) -> float:
        return self.now_ns / NS_PER_S

    def random(self, stream: str) -> Random:
        """Return an independent random generator for the name ``stream``. It does not depend on PYTHONHASHSEED."""
        return Random(f"{self.seed}/{stream}")

    def at(self, at_ns: int, action: Callable[[], None]) -> Event:
        at_ns = max(at_ns, self.now_ns)
        event = Event(at_ns, action)
        self._count += 1
        heapq.heappush(self._heap, (at_ns, self._count, event))
        return event

    def after_s(self, seconds: float, action: Callable[[], None]) -> Event:
        return self.at(self.now_ns + round(seconds * NS_PER_S), action)

    def run_until(self, until_s: float, stop: Callable[[], object] = lambda: False) -> None:
        """Run the events up to the time ``until_s``, or until ``stop()`` is true."""
        until_ns = round(until_s * NS_PER_S)
        heap = self._heap
        pop = heapq.heappop
        while heap and heap[0][0] <= until_ns:
            at_ns, _, event = pop(heap)
            action, event.action = event.action, None
            if action is None:
                continue
            self.now_ns = at_ns
            self.events += 1
            action()
            if stop():
                return
        self.now_ns = max(self.now_ns, until_ns)

    def note(self, line: str) -> None:
        """Add a line to the trace and to its hash."""
        line = f"{self.now_ns / NS_PER_S:10.6f} {line}"
        self.tail.append(line)
        self._hash.update(line.encode())

    def note_bytes(self, data: bytes) -> None:
        """Add data to the trace's hash, but not to the readable trace."""
        self._hash.update(b"%d%b" % (self.now_ns, data))

    def trace_hash(self) -> str:
        """Return a hash that is equal for two runs with the same events at the same times."""
        return self._hash.hexdigest()
