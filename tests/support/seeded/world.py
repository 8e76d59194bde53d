"""Give a test its own clock and random numbers, by replacing the functions of ``time``, ``os`` and ``random``.

``install`` must run before raftq is imported, because default arguments and ``from`` imports keep what they find.
``datetime.now``, the times of files and OpenSSL stay on the real clock.
"""

import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import thread as thread_pools
from contextlib import contextmanager
from functools import wraps
from types import MethodType, ModuleType
from typing import Any, Final

from tests.support.seeded.loop import VirtualClock

START_NS: Final = 1_000 * 10**9
# In the past, so that a test which mixes both clocks fails today, and not from some day on.
EPOCH_NS: Final = 1_750_000_000 * 10**9
# Each worker starts these. The first acts only while the event loop is blocked, and the second only on a call.
_IDLE_THREADS: Final = ("raftq-leases", "raftq-handler")


class World:
    """The clock and the random bytes of one test, or of a fixture that tests share. Without a clock, time is real."""

    def __init__(self, seed: str, *, is_virtual: bool) -> None:
        turns = random.Random(f"turns {seed}")
        self.clock = VirtualClock(START_NS, turns) if is_virtual else None
        self.bytes = random.Random(f"bytes {seed}")
        # What earlier tests have left running must neither see time jump nor take random bytes.
        self._older_threads = set(threading.enumerate()) - {threading.current_thread()}

    def has_current_thread(self) -> bool:
        return threading.current_thread() not in self._older_threads


_worlds: Final[list[World]] = []


@contextmanager
def entered(seed: str, *, is_virtual: bool) -> Iterator[World]:
    """Use a new world until the context exits."""
    world, state = World(seed, is_virtual=is_virtual), random.getstate()
    random.seed(seed)
    _worlds.append(world)
    try:
        yield world
    finally:
        del _worlds[-1:]  # a forked child has none
        random.setstate(state)


def is_entered() -> bool:
    return bool(_worlds)


def current_clock() -> VirtualClock | None:
    """Return the clock of the running test, unless that has begun on real time."""
    for world in _worlds[-1:]:  # a slice, because another thread may leave the world meanwhile
        if world.clock and world.has_current_thread():
            return world.clock
    return None


def use_real_time() -> None:
    """Run the rest of the test on real time. For fixtures and helpers that wait for threads or processes."""
    if clock := current_clock():
        clock.follow_real_time()


def install() -> None:
    """Replace the functions. Outside a world, they behave as before."""
    _replace(time, "monotonic", _monotonic)
    _replace(time, "perf_counter", _monotonic)
    _replace(time, "monotonic_ns", _monotonic_ns)
    _replace(time, "time", _time)
    _replace(time, "time_ns", _time_ns)
    _replace(time, "thread_time", _thread_time)
    _replace(os, "urandom", _urandom)
    _replace(random, "_urandom", _urandom)
    if sys.platform != "win32":
        _replace(time, "clock_gettime_ns", _monotonic_ns)
        # A child must not repeat the random bytes of its parent.
        os.register_at_fork(before=lambda: _report("forks"), after_in_child=_worlds.clear)
    _watch_threads()
    _watch_processes()
    _watch_handlers()
    _watch_connections()


def _replace(module: ModuleType, name: str, function: Callable[..., Any]) -> None:
    """``function`` gets the real function as its first argument."""
    real = getattr(module, name)

    @wraps(real)
    def call(_module: ModuleType, *args: Any) -> Any:
        return function(real, *args)

    # Bound to its module like a built-in function, so that it gets no ``self`` as an attribute of a class.
    setattr(module, name, MethodType(call, module))


def _monotonic(real: Callable[[], float]) -> float:
    clock = current_clock()
    return clock.monotonic_ns() / 1e9 if clock else real()


def _monotonic_ns(real: Callable[..., int], *clock_id: int) -> int:
    clock = current_clock()
    return clock.monotonic_ns() if clock else real(*clock_id)


def _time(real: Callable[[], float]) -> float:
    clock = current_clock()
    return (EPOCH_NS + clock.monotonic_ns()) / 1e9 if clock and clock.is_virtual else real()


def _time_ns(real: Callable[[], int]) -> int:
    clock = current_clock()
    return EPOCH_NS + clock.monotonic_ns() if clock and clock.is_virtual else real()


def _thread_time(real: Callable[[], float]) -> float:
    clock = current_clock()
    return 0.0 if clock and clock.is_virtual else real()


def _urandom(real: Callable[[int], bytes], size: int) -> bytes:
    for world in _worlds[-1:]:
        if world.has_current_thread():
            return world.bytes.randbytes(size)
    return real(size)


def _report(problem: str) -> None:
    if clock := current_clock():
        clock.follow_real_time(problem)


def _watch_threads() -> None:
    start = threading.Thread.start

    @wraps(start)
    def watched_start(thread: threading.Thread) -> None:
        is_of_pool = getattr(thread, "_target", None) is thread_pools._worker
        if not is_of_pool and thread.name not in _IDLE_THREADS:
            _report(f"starts the thread {thread.name!r}")
        start(thread)

    threading.Thread.start = watched_start  # type: ignore[method-assign,assignment]


def _watch_handlers() -> None:
    from raftq.worker.calls.threads import DaemonThreads  # only after the functions are replaced

    start = DaemonThreads.start

    @wraps(start)
    def watched_start(*args: Any, **options: Any) -> Any:
        _report("runs a synchronous handler in a thread")
        return start(*args, **options)

    DaemonThreads.start = watched_start  # type: ignore[method-assign]


def _watch_connections() -> None:
    """A server in the event loop cannot answer a call in a thread pool, which would quietly time out."""
    connect = socket.socket.connect

    @wraps(connect)
    def watched_connect(client: socket.socket, address: Any) -> None:
        if threading.current_thread() is not threading.main_thread():
            _report("connects to a server from a thread")
        connect(client, address)

    socket.socket.connect = watched_connect  # type: ignore[method-assign,assignment]


def _watch_processes() -> None:
    start = subprocess.Popen.__init__

    @wraps(start)
    def watched_start(process: Any, *args: Any, **options: Any) -> None:
        # The clock stands still during ``subprocess.run``, which blocks.
        if sys._getframe(1).f_code is not subprocess.run.__code__:
            _report("starts a process")
        start(process, *args, **options)

    subprocess.Popen.__init__ = watched_start  # type: ignore[method-assign,assignment]
