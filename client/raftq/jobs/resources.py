"""Resources that the jobs in a worker process share, such as a connection: opened on first use, closed at exit.

A resource is isolated from the job that happens to use it first:

- The resource opens in an empty ``contextvars.Context``. Otherwise the logs and traces of, say, a connection pool's
  background tasks would be attributed to that job.
- The resource opens in its own thread or asyncio task. If the job times out or is cancelled, the opening continues.
  The exception is a ``def`` resource that is first used in the main thread: it opens in that thread.
"""

import asyncio
import atexit
import logging
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import Context
from typing import Any, Final, Generic, TypeVar

from raftq.errors import MisuseError
from raftq.transport.event_loop import try_to_start
from raftq.worker.calls.threads import DaemonThreads
from raftq.worker.exceptions import FatalWorkerError

T = TypeVar("T")

# How often a waiting job checks whether a resource is open yet. The job polls, because a job that is blocked on a lock
# could not be interrupted.
POLL_S: Final = 0.01

_log = logging.getLogger("raftq.worker")


class Resource(Generic[T]):
    """A resource defined by a ``def`` generator, opened once in each process. Call it to get the yielded value."""

    def __init__(self, function: Callable[[], Iterator[T]]) -> None:
        self._open = contextmanager(function)
        self._name = getattr(function, "__name__", "")
        # Held while a thread opens the resource. Each process has its own, because a fork does not copy that thread.
        self._locks: dict[int, threading.Lock] = {}
        # The open resource, keyed by process id, because a forked process must neither use nor close the resource of
        # its parent process.
        self._opened: dict[int, tuple[T, ExitStack, Context]] = {}

    def __call__(self) -> T:
        """Return the resource, and open it on the first call."""
        while (opened := self._opened.get(os.getpid())) is None:
            errors: list[BaseException] = []
            thread = threading.Thread(target=self._try_to_open, args=(errors,), daemon=True)
            # Open the resource in a helper thread, so that interrupting the job does not interrupt the opening. But if
            # the caller is the main thread, open it directly: the worker never interrupts the main thread, and a helper
            # could deadlock on an import lock that the main thread holds.
            if threading.current_thread() is threading.main_thread() or not try_to_start(thread):
                self._try_to_open(errors)
            while thread.is_alive() or (self._lock.locked() and not errors):
                time.sleep(POLL_S)
            if errors:
                raise errors.pop()
        return opened[0]

    @property
    def _lock(self) -> threading.Lock:
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def _try_to_open(self, errors: list[BaseException]) -> None:
        """Open the resource, unless another thread is doing so. Add a failure to ``errors``."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            if (pid := os.getpid()) not in self._opened:
                stack = ExitStack()
                context = Context()
                self._opened[pid] = (context.run(stack.enter_context, self._open()), stack, context)
                atexit.register(self._close)
        except BaseException as error:  # noqa: BLE001 - ``__call__`` raises it, if still waiting
            _log.warning("cannot open the resource %s: %r", self._name, error)
            errors.append(error)
        finally:
            self._lock.release()

    def _close(self) -> None:
        if opened := self._opened.get(os.getpid()):
            _, stack, context = opened
            context.run(stack.close)


class AsyncResource(Generic[T]):
    """A resource defined by an ``async def`` generator, opened once in each event loop. Await a call to get it."""

    def __init__(self, function: Callable[[], AsyncIterator[T]]) -> None:
        self._open = asynccontextmanager(function)
        self._opened: dict[asyncio.AbstractEventLoop, asyncio.Future[T]] = {}
        # Strong references to the ``_hold`` tasks, so that they are not garbage collected.
        self._holders: set[asyncio.Task[None]] = set()
        self._name = getattr(function, "__name__", "")

    def __call__(self) -> Coroutine[Any, Any, T]:
        """Return a coroutine that gives the resource when awaited. The resource is opened on first use.

        Raises:
            MisuseError: the caller is not an ``async def`` job.
        """
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise MisuseError(
                f"only async def jobs can use the resource {self._name}, because it is an async def itself:"
                " make this job an async def, or write another resource for it with def"
            ) from None
        return self._get(loop)

    async def _get(self, loop: asyncio.AbstractEventLoop) -> T:
        opened = self._opened.get(loop)
        if opened is None:
            opened = self._opened[loop] = loop.create_future()
            holder = loop.create_task(
                self._hold(opened), name=f"resource {self._name}", context=Context()
            )
            self._holders.add(holder)
            holder.add_done_callback(self._holders.discard)
        return await asyncio.shield(opened)  # cancelling a job must not cancel the opening

    async def _hold(self, opened: "asyncio.Future[T]") -> None:
        """Keep the resource open until the event loop ends and cancels this task.

        The same task opens and closes the resource, because many libraries require that.
        """
        try:
            async with self._open() as resource:
                opened.set_result(resource)
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
                if holder := asyncio.current_task():
                    # Clear the cancellation that was just suppressed. Otherwise, from Python 3.13 on, a TaskGroup in
                    # the resource's cleanup code could raise it again and interrupt the cleanup.
                    holder.uncancel()
        except Exception as error:
            if opened.done():  # the error came after the opening; let the event loop log it
                raise
            opened.set_exception(error)
        finally:
            # If this task was cancelled before the resource was open, wake the jobs that wait for it.
            opened.cancel()
            del self._opened[opened.get_loop()]


async def open_resource(
    name: str, resource: Resource[Any] | AsyncResource[Any], threads: DaemonThreads
) -> None:
    """Open a resource of a worker's pool, unless it is open. Raise FatalWorkerError if that fails."""
    try:
        await (threads.start(resource) if isinstance(resource, Resource) else resource())
    except (Exception, SystemExit) as error:
        raise FatalWorkerError(f"cannot open the resource {name}: {error!r}") from error
