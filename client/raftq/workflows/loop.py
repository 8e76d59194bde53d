"""The event loop of a workflow's body. Pure.

It has no selector and no clock: it runs callbacks in order, and leaves timers to the journal. On such a loop, asyncio's
own tasks, locks and timeouts are deterministic, except where they iterate over sets. So its futures are hashed by
their order of creation instead of their address.
"""

import asyncio
import logging
import sys
from asyncio import _enter_task, _get_running_loop, _leave_task, _set_running_loop
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any, Final, NoReturn

from raftq.errors import MisuseError

MAX_CALLBACKS: Final = 1_000_000  # after one event; more means that the body never waits
MAX_TIME_S: Final = 1e11  # of a timer; libraries ask for infinity
_CLOSE_TRIES: Final = 10  # a coroutine can await again while it is closed, as ``TaskGroup`` does
_AS_COMPLETED: Final = ("as_completed", "_AsCompleted")  # its frames before and from Python 3.13
_AS_COMPLETED_DEPTH: Final = 4

_log = logging.getLogger("raftq.worker")


class OrderedFuture(asyncio.Future[Any]):
    """A future whose hash is the same in each replay."""

    def __init__(self, loop: "BodyLoop") -> None:
        self._serial = next(loop.serials)
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._serial


class _OrderedTask(asyncio.Task[Any]):
    def __init__(self, coroutine: Any, loop: "BodyLoop", name: Any, context: Any) -> None:
        self._serial = next(loop.serials)
        super().__init__(coroutine, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self._serial


# For type checkers, the base class demands the methods for I/O, which are missing on purpose.
_EventLoop: Any = asyncio.AbstractEventLoop


class BodyLoop(_EventLoop):  # type: ignore[misc]
    """Runs only within :meth:`run`. ``start_timer(at_ms)`` returns a future that the journal completes."""

    def __init__(self, start_timer: Callable[[int], asyncio.Future[Any]]) -> None:
        self.now_ms = 0
        self.serials = count()
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks. The references are strong, so that the garbage collector decides nothing."""
        self._ready: deque[asyncio.Handle] = deque()
        self._start_timer = start_timer
        self._is_closed = False

    def run(self, function: Callable[..., object], *args: object) -> None:
        """Call a function on this loop, and then all callbacks that become ready. Another loop may be running."""
        outer = _get_running_loop()
        caller = None if outer is None else asyncio.current_task(outer)
        # From Python 3.14 on, a thread has only one current task, whatever the loop.
        if outer is not None and caller is not None:
            _leave_task(outer, caller)
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(None, None)  # or the outer loop would finalize the body's generators
        _set_running_loop(self)
        try:
            function(*args)
            self._run_ready()
        finally:
            _set_running_loop(outer)
            sys.set_asyncgen_hooks(*hooks)
            if outer is not None and caller is not None:
                _enter_task(outer, caller)

    def _run_ready(self) -> None:
        for _ in range(MAX_CALLBACKS):
            if not self._ready or self._is_closed:
                return
            handle = self._ready.popleft()
            if not handle.cancelled():
                handle._run()  # noqa: SLF001 - as event loops do
        raise MisuseError("the workflow loops without waiting for a step, a timer or a signal")

    def close(self) -> None:
        """Raise GeneratorExit in all coroutines now, so that the garbage collector does not, at a random time."""
        self._is_closed = True
        for task in list(self.tasks):
            coroutine: Any = task.get_coro()
            for _ in range(_CLOSE_TRIES):
                with suppress(BaseException):
                    self.run(coroutine.close)
                    break

    # --- for asyncio ----------------------------------------------------------------------------

    def is_closed(self) -> bool:
        return self._is_closed

    def is_running(self) -> bool:
        return _get_running_loop() is self

    def time(self) -> float:
        return self.now_ms / 1_000

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        """Return a future instead of a ``TimerHandle``. Callers only cancel it."""
        if self._is_closed:
            return self.create_future()
        timer = self._start_timer(round(min(when, MAX_TIME_S) * 1_000))
        timer.add_done_callback(lambda _: timer.cancelled() or callback(*args), context=context)
        return timer

    def create_future(self) -> OrderedFuture:
        return OrderedFuture(self)

    def create_task(
        self, coro: Any, *, name: Any = None, context: Any = None, **_options: Any
    ) -> asyncio.Task[Any]:
        if _is_called_by_as_completed():
            coro.close()
            raise MisuseError(
                "as_completed starts coroutines in a random order: in a workflow, pass tasks from asyncio.create_task"
            )
        if self._is_closed:  # a ``finally`` block runs
            coro.close()
        task = _OrderedTask(coro, self, name, context)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop)
        return task

    def get_task_factory(self) -> None:
        return None

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._is_closed:
            _log.warning("in a workflow: %s: %r", context["message"], context.get("exception"))

    def _refuse(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise MisuseError("the body of a workflow cannot do I/O or use threads: do that in a step")

    run_in_executor = call_soon_threadsafe = add_reader = add_writer = _refuse
    getaddrinfo = create_connection = create_unix_connection = sock_connect = _refuse
    create_server = create_datagram_endpoint = subprocess_exec = subprocess_shell = _refuse


def _is_called_by_as_completed() -> bool:
    frame = sys._getframe(1).f_back  # noqa: SLF001 - documented
    for _ in range(_AS_COMPLETED_DEPTH):
        if frame is None:
            break
        if frame.f_code.co_qualname.startswith(_AS_COMPLETED):
            return frame.f_globals.get("__name__") == "asyncio.tasks"
        frame = frame.f_back
    return False
