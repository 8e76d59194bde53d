"""A simulated process: an event loop on virtual time, which can be paused and killed.

A turn is one iteration of the loop. It takes no virtual time, but the next turn begins slightly later, so that
processes interleave. A killed process never runs again. Only the part of asyncio's interface that the node uses is
implemented.
"""

import asyncio
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from tests.simulation.clock import ProcessClock
from tests.simulation.world import World
from tests.support.virtual.disk import PowerCut

TURN_NS: Final = 30_000  # the virtual time between two iterations of a busy event loop
MAX_CALLBACK_DEPTH: Final = (
    3  # one iteration runs chains of ``call_soon`` callbacks up to this depth
)


class Handle:
    """A scheduled callback, in place of asyncio's ``Handle`` and ``TimerHandle``."""

    __slots__ = ("args", "callback", "when_s")

    def __init__(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.callback: Callable[..., Any] | None = callback
        self.args = args
        self.when_s = 0.0

    def cancel(self) -> None:
        self.callback = None
        self.args = ()

    def call(self) -> None:
        if self.callback is not None:
            self.callback(*self.args)

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.when_s


if TYPE_CHECKING:
    Loop = object  # hides from mypy that most abstract methods are not implemented
else:
    Loop = asyncio.AbstractEventLoop


class ProcessLoop(Loop):
    """The event loop of one process. ``report_error`` is called for each unhandled exception."""

    # The loop that is registered as asyncio's running loop. It stays registered between iterations, because the same
    # process usually runs next.
    _entered: "ProcessLoop | None" = None
    _all: Final["WeakSet[ProcessLoop]"] = WeakSet()

    def __init__(
        self, world: World, clock: ProcessClock, name: str, report_error: Callable[[str], None]
    ) -> None:
        self.name = name
        self.world = world
        self.clock = clock
        self.is_alive = True
        self.node: Any = None  # the process's ``SimNode``; None for the clients and the operator
        self.is_paused = False
        self.after_turn: Callable[[], None] = lambda: None
        self._report_error = report_error
        self._ready: deque[Handle] = deque()
        self._inbox: list[Callable[[], None]] = []  # the events that arrived during a pause
        self._is_running = False
        self._is_scheduled = False  # the next iteration is already scheduled
        ProcessLoop._all.add(self)

    # --- for the simulation -------------------------------------------------------------------

    def deliver(self, action: Callable[[], None]) -> None:
        """Run ``action`` in this process as an external event. If the process is paused, queue it."""
        if not self.is_alive:
            return
        if self.world.is_in_turn:  # let the running process finish its iteration first
            self.world.at(self.world.now_ns, lambda: self.deliver(action))
        elif self.is_paused:
            self._inbox.append(action)
        else:
            self._run(action)

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        """Resume the process, and handle all events that arrived during the pause."""
        if not (self.is_alive and self.is_paused):
            return
        self.is_paused = False
        inbox, self._inbox = self._inbox, []
        for action in inbox:
            self._ready.append(Handle(action, ()))
        self._run()

    def kill(self) -> None:
        """Kill the process, and discard its pending callbacks."""
        self.is_alive = False
        self._ready.clear()
        self._inbox.clear()

    def spawn(self, work: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        """Start a task in this process, from outside its event loop."""

        def begin() -> None:
            self.create_task(work())

        self.deliver(begin)

    def _turn(self) -> None:
        self._is_scheduled = False
        if self.is_alive and not self.is_paused:
            self._run()

    def _run(self, first: Callable[[], None] | None = None) -> None:
        """Run one iteration of the event loop: ``first``, and then the ready callbacks."""
        assert not self._is_running
        world = self.world
        ready = self._ready
        self._is_running = world.is_in_turn = True
        if ProcessLoop._entered is not self:
            ProcessLoop._entered = self
            events._set_running_loop(self)  # type: ignore[arg-type]
        try:
            if first is not None:
                self._call(first)
            for _ in range(MAX_CALLBACK_DEPTH):
                if not ready or not self.is_alive:
                    break
                self._run_ready(ready)
        finally:
            self._is_running = world.is_in_turn = False
        if self.is_alive:
            self.after_turn()
            if ready:
                self._schedule()

    def _run_ready(self, ready: deque[Handle]) -> None:
        call = self._call
        pop = ready.popleft
        for _ in range(len(ready)):
            if not ready:
                return
            handle = pop()
            callback = handle.callback
            if callback is not None:
                call(callback, *handle.args)

    def _call(self, callback: Callable[..., Any], *args: Any) -> None:
        try:
            callback(*args)
        except PowerCut:
            if self.is_alive:
                self._report_error("PowerCut was raised in a process that is still alive")
        except Exception as error:  # noqa: BLE001 - the loop of a real node logs it, and goes on
            self._report_error(f"unhandled exception: {error!r}")

    def _schedule(self) -> None:
        if not (self._is_scheduled or self._is_running or self.is_paused):
            self._is_scheduled = True
            world = self.world
            world.at(world.now_ns + TURN_NS, self._turn)

    # --- asyncio ------------------------------------------------------------------------------

    def time(self) -> float:
        return self.clock.monotonic_s()

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args)
        if self.is_alive:
            self._ready.append(handle)
            if not self._is_running:
                self._schedule()
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *args)

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args)
        handle.when_s = when
        self.world.at(self.clock.world_ns(when), partial(self._fire, handle))
        return handle

    def _fire(self, handle: Handle) -> None:
        if handle.callback is not None:
            self.deliver(handle.call)

    def create_future(self) -> Any:
        return asyncio.Future(loop=self)  # type: ignore[arg-type]

    @staticmethod
    def unset_running_loop() -> None:
        """Unregister whichever simulated loop is asyncio's running loop."""
        ProcessLoop._entered = None
        events._set_running_loop(None)

    @staticmethod
    def kill_all() -> list["asyncio.Task[Any]"]:
        """Mark all processes as dead, and return their unfinished tasks."""
        loops = list(ProcessLoop._all)
        for loop in loops:
            loop.is_alive = False
        return [task for loop in loops for task in asyncio.all_tasks(loop)]  # type: ignore[arg-type]

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None) -> Any:
        assert self._is_running, "a task was created outside its process's event loop"
        return asyncio.Task(coro, loop=self, name=name)  # type: ignore[arg-type]

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._is_running

    def is_closed(self) -> bool:
        return not self.is_alive

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self.is_alive and not isinstance(error, PowerCut):
            self._report_error(f"{context.get('message')}: {error!r}")
