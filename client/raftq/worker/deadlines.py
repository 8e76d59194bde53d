"""Show a supervisor the deadlines of the running functions.

A function that blocks the event loop or holds the GIL keeps its worker from enforcing any timeout, and from saying so.
Each function with a timeout therefore has a row in memory that the supervisor shares. A coroutine also marks its row
while it executes, and so do the tasks that it creates. That tells the function that blocks the loop from its neighbours.

The supervisor has no client, so it passes the rows of a killed worker to another one. If there is none, or if the task
was claimed again meanwhile, the overrun counts as an expired lease, like any other crash.
"""

import asyncio
import mmap
import struct
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from msgspec import msgpack

# Four for each task of the largest worker; further functions are not watched.
MAX_ROWS: Final = 4_096
MAX_OVERRUNS: Final = 100  # that a worker is given at once
# The monotonic deadline or 0, whether it is in a thread, and its ``Limit``.
_ROW: Final = struct.Struct("d?247p")
# Before the rows are a header of 16-bit numbers, and the overruns of other workers.
_EXECUTING, _OVERRUN_BYTES, _IS_CROWDED = range(3)
_OVERRUNS_AT: Final = 8
_ROWS_AT: Final = _OVERRUNS_AT + MAX_OVERRUNS * _ROW.size
SIZE_BYTES: Final = _ROWS_AT + MAX_ROWS * _ROW.size


class Limit(NamedTuple):
    """The timeout of a function during one claim of a task. ``step`` describes a step's attempt, in up to 100 bytes."""

    task_id: str
    claims: int
    timeout_s: float
    kind: Literal["handler", "step", "body"] = "handler"
    step: str = ""


@dataclass(slots=True)
class _Watch:
    row: int  # 0 if it has none, or no longer


_current_watch: Final = ContextVar[_Watch | None]("raftq_watch", default=None)


class Deadlines:
    """The memory that one worker shares with its supervisor, in the file ``descriptor``; -1 for a single process."""

    def __init__(self, descriptor: int = -1) -> None:
        self._memory = memoryview(mmap.mmap(descriptor, SIZE_BYTES))
        self._header = self._memory[:_OVERRUNS_AT].cast("H")
        self._free_rows = list(range(MAX_ROWS - 1, 0, -1))

    @property
    def is_crowded(self) -> bool:
        """Whether the supervisor could start no further process if this one stopped claiming."""
        return bool(self._header[_IS_CROWDED])

    @is_crowded.setter
    def is_crowded(self, value: bool) -> None:
        self._header[_IS_CROWDED] = value

    def is_executing(self) -> bool:
        """Return whether the event loop is executing a function that has a deadline."""
        return bool(self._header[_EXECUTING])

    def overdue(self, now: float, *, is_frozen: bool) -> set[bytes]:
        """Return the encoded limits of the functions that are past their deadlines, and may block the whole worker.

        That is the one on the event loop. Otherwise, in a frozen worker, any in a thread may be holding the GIL.
        """
        if row := self._header[_EXECUTING]:
            deadline, _, limit = _ROW.unpack_from(self._memory, _ROWS_AT + row * _ROW.size)
            return {limit} if 0 < deadline < now else set()
        rows = _ROW.iter_unpack(self._memory[_ROWS_AT:]) if is_frozen else ()
        return {limit for deadline, in_thread, limit in rows if in_thread and 0 < deadline < now}

    def give_overruns(self, overruns: list[bytes]) -> None:
        """Move results of :meth:`overdue` from a list to this worker, unless it has yet to take the last ones."""
        if overruns and not self._header[_OVERRUN_BYTES]:
            data = msgpack.encode(overruns[:MAX_OVERRUNS])
            self._memory[_OVERRUNS_AT : _OVERRUNS_AT + len(data)] = data
            self._header[_OVERRUN_BYTES] = len(data)
            del overruns[:MAX_OVERRUNS]

    def take_overruns(self) -> list[Limit]:
        """Return the limits that the supervisor has given to this worker since the last call."""
        if not (size := self._header[_OVERRUN_BYTES]):
            return []
        overruns = msgpack.decode(self._memory[_OVERRUNS_AT : _OVERRUNS_AT + size])
        self._header[_OVERRUN_BYTES] = 0
        return [msgpack.decode(limit, type=Limit) for limit in overruns]

    def install(self, loop: asyncio.AbstractEventLoop) -> None:
        """Make the tasks that a coroutine starts on this loop count as part of it."""

        def new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> Any:
            context = options.get("context")
            watch = _current_watch.get() if context is None else context.get(_current_watch)
            return asyncio.Task(_Marked(self, watch, work) if watch else work, loop=loop, **options)

        loop.set_task_factory(new_task)

    def call_in_thread(
        self, limit: Limit, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call a function under a deadline, from a thread other than the event loop's."""
        with self._watching(limit, in_thread=True):
            return function(*args, **kwargs)

    def call_on_loop(self, limit: Limit, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function under a deadline, from the event loop's thread."""
        with self._watching(limit) as watch:
            return self.execute(watch, function, *args)

    async def call_async(self, limit: Limit, function: Callable[..., Any], *args: Any) -> Any:
        """Await an ``async def`` under a deadline."""
        with self._watching(limit) as watch:
            _current_watch.set(watch)
            return await _Marked(self, watch, function(*args))

    def execute(self, watch: _Watch, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function, and mark the row of ``watch`` meanwhile."""
        outer, self._header[_EXECUTING] = self._header[_EXECUTING], watch.row
        try:
            return function(*args)
        finally:
            self._header[_EXECUTING] = outer

    @contextmanager
    def _watching(self, limit: Limit, *, in_thread: bool = False) -> Iterator[_Watch]:
        try:
            row = self._free_rows.pop()
        except IndexError:
            row = 0
        watch, at = _Watch(row), _ROWS_AT + row * _ROW.size
        _ROW.pack_into(
            self._memory, at, time.monotonic() + limit.timeout_s, in_thread, msgpack.encode(limit)
        )
        try:
            yield watch
        finally:
            watch.row = 0
            _ROW.pack_into(self._memory, at, 0, False, b"")
            self._free_rows += [row] if row else []


class _Marked(Coroutine[Any, Any, Any]):
    """A coroutine whose row is marked while it executes."""

    def __init__(self, deadlines: Deadlines, watch: _Watch, work: Coroutine[Any, Any, Any]) -> None:
        self._execute, self._watch, self._work = deadlines.execute, watch, work

    def send(self, value: Any = None) -> Any:
        return self._execute(self._watch, self._work.send, value)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._execute(self._watch, self._work.throw, *error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Any:
        return self

    def __getattr__(self, name: str) -> Any:  # asyncio and anyio inspect a task's coroutine
        return getattr(self._work, name)
