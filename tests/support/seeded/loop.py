"""An event loop whose clock moves a little with each turn, and jumps to the next timer when nothing is ready.

Sockets stay real, because Linux delivers loopback data within ``send``. The exception is a large transfer, for which
TCP can wait on its own timers, so the clock stands still meanwhile. A call in a thread pool ends before the loop
continues, so it takes no time. The clock waits for no other thread, and for no process.
"""

import asyncio
import fcntl
import math
import selectors
from collections.abc import Callable
from concurrent import futures
from random import Random
from time import monotonic_ns as real_monotonic_ns
from typing import Any, Final

TURN_NS: Final = 50_000  # the mean duration of a turn without a stall
# A stall lets timers overtake other callbacks, as on a busy machine.
STALLS_NS: Final = (2_000_000, 11_000_000, 30_000_000)
STALL_CHANCE: Final = 0.01
MAX_CALL_S: Final = (
    60.0  # in real time; a call in a thread pool that takes longer waits for the loop
)
# In real time: longer than a delayed acknowledgement or a first window probe. Data that stays unsent has no reader.
TCP_WAIT_S: Final = 0.5
_SIOCOUTQNSD: Final = 0x894B  # from linux/sockios.h: the bytes that a socket has not sent yet
_NONE_UNSENT: Final = bytes(4)


class VirtualClock:
    """The time of a ``VirtualLoop``. ``turns`` chooses how long each turn takes; without it, one takes a nanosecond."""

    def __init__(self, start_ns: int = 0, turns: Random | None = None) -> None:
        self.is_virtual = True
        self.problem = ""  # the first thing that has happened for which virtual time cannot wait
        self._now_ns = start_ns
        self._ahead_of_real_ns = 0
        self._turns = turns

    def monotonic_ns(self) -> int:
        return self._now_ns if self.is_virtual else real_monotonic_ns() + self._ahead_of_real_ns

    def pass_turn(self) -> None:
        if self._turns is None:
            self._now_ns += 1
        elif self._turns.random() < STALL_CHANCE:
            self._now_ns += self._turns.choice(STALLS_NS)
        else:
            self._now_ns += 1 + int(self._turns.random() * 2 * TURN_NS)

    def jump(self, seconds: float) -> None:
        self._now_ns += int(seconds * 1e9) + 1

    def follow_real_time(self, problem: str = "") -> None:
        """Continue at the speed of the real clock. ``problem`` says what has forced that, if it was not intended."""
        if self.is_virtual:
            self._ahead_of_real_ns = self._now_ns - real_monotonic_ns()
            self.is_virtual = False
            self.problem = problem


class _Selector(selectors.DefaultSelector):
    def __init__(self, clock: VirtualClock, max_turns: float) -> None:
        super().__init__()
        self._clock = clock
        self._max_turns = max_turns
        self._turns = 0
        self._stalled: set[tuple[int, bytes]] = set()
        self._connections: set[int] = set()  # the descriptors that may be TCP connections

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        self._connections.add(key.fd)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = super().unregister(fileobj)
        self._connections.discard(key.fd)
        return key

    def _wait_for_tcp(self) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait in real time if a socket has unsent data, unless the same data has been waited for in vain."""
        unsent = set()
        for fd in list(self._connections):
            try:
                size = fcntl.ioctl(fd, _SIOCOUTQNSD, _NONE_UNSENT)
            except OSError:
                self._connections.remove(fd)
            else:
                if size != _NONE_UNSENT:
                    unsent.add((fd, size))
        if unsent <= self._stalled:
            return []
        events = super().select(TCP_WAIT_S)
        if not events:
            self._stalled = unsent
        return events

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not self._clock.is_virtual:
            return super().select(timeout)
        self._turns += 1
        # After a failure, the cleanup gets as many turns again.
        assert self._turns % self._max_turns, "the event loop is busy without end"
        events = super().select(0)
        if not events and timeout != 0:
            events = self._wait_for_tcp()
        if events or timeout == 0:
            self._clock.pass_turn()
        else:
            assert timeout is not None, (
                "all tasks wait for each other, or for a thread or a process"
            )
            self._clock.jump(timeout)
        return events


class VirtualLoop(asyncio.SelectorEventLoop):
    """Moves its clock instead of waiting. Raises ``AssertionError`` on a deadlock, or after ``max_turns``."""

    _default_executor: futures.ThreadPoolExecutor | None

    def __init__(self, clock: VirtualClock | None = None, max_turns: float = math.inf) -> None:
        self._clock = clock or VirtualClock()
        super().__init__(_Selector(self._clock, max_turns))

    def time(self) -> float:
        return self._clock.monotonic_ns() / 1e9

    def run_in_executor(  # type: ignore[override]
        self, executor: futures.Executor | None, function: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        if not self._clock.is_virtual:
            return super().run_in_executor(executor, function, *args)
        if executor is None:
            executor = self._default_executor or futures.ThreadPoolExecutor(None, "asyncio")
            self._default_executor = executor
        call = executor.submit(function, *args)
        if futures.wait([call], MAX_CALL_S).not_done:
            self._clock.follow_real_time("has a call in a thread that waits for the event loop")
        return asyncio.wrap_future(call, loop=self)

    async def shutdown_default_executor(self, *timeout: float | None) -> None:
        """Join the threads directly, because the base class waits for another thread, with a timer."""
        if not self._clock.is_virtual:
            await super().shutdown_default_executor(*timeout)
        elif self._default_executor is not None:
            self._default_executor.shutdown()
