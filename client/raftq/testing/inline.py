"""``app.inline()``: an :class:`InMemoryApp` that runs a worker after each call that can make a job ready.

The worker is a real one, so jobs are retried and dead-lettered as in production, but without backoff. The clock stands
still, and schedules and limits are not stored. So each batch has one job, and ``pause_on`` has no effect.

After a blocking call, the worker's event loop runs in a background thread, and the caller's thread executes the ``def``
jobs. They then see the test's thread-local state, such as a database transaction.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, Self, TypeAlias

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import bridge_of
from raftq.errors import MisuseError
from raftq.jobs.definition import app_state, spec_of
from raftq.jobs.functions import JobFunction
from raftq.jobs.worker_setup import WorkerApp, handle_jobs, job_handler, runnable_functions
from raftq.model.tasks import Task
from raftq.testing.jobs import InMemoryApp
from raftq.testing.memory import node_of
from raftq.transport.backoff import Backoff
from raftq.transport.clock import SYSTEM_CLOCK
from raftq.worker.batches import BatchCall
from raftq.worker.calls.handlers import (
    Context,
    Handler,
    channel_of,
    is_async_function,
    uses_context_call,
)
from raftq.worker.calls.interrupts import FunctionStopped
from raftq.worker.exceptions import IncompatibleCode, Snooze, only_error
from raftq.worker.worker import Worker

# The calls for the caller's thread. None means that the worker has stopped.
_Calls: TypeAlias = SimpleQueue[Callable[[], None] | None]

_open: Final[list["InlineJobs"]] = []  # the innermost block last


@contextmanager
def inlined(app: WorkerApp) -> Iterator[None]:
    """Run an app's jobs inline.

    Nested blocks of different apps share a cluster, so that their jobs can interact. A nested block of the same app
    starts with a new, empty cluster.
    """
    if _open and app not in _open[-1].apps:
        with _open[-1].including(app):
            yield
        return
    with InlineJobs(app) as jobs:
        _open.append(jobs)
        try:
            yield
        finally:
            _open.remove(jobs)


class InlineJobs(InMemoryApp):
    """Runs one worker at a time. A job that is enqueued meanwhile, say by another job, is left to that worker."""

    _idle_wait_s = 0.0

    def __init__(self, app: WorkerApp) -> None:
        super().__init__(app)
        self._jobs_timeout_s = None
        self._is_working = threading.Lock()
        self._errors: dict[str, BaseException] = {}  # of the last run of each failed job, by id

    def __enter__(self) -> Self:
        super().__enter__()
        self._in_memory.inline_runner = self
        # The loop of the apps' client will not do, because an ``async def`` job may block its loop with an ``enqueue``.
        background = self._exit_stack.enter_context(self.queue.client())
        self._loop = bridge_of(background).run(_running_loop)
        return self

    @property
    def apps(self) -> list[WorkerApp]:
        return self._apps

    @contextmanager
    def including(self, app: WorkerApp) -> Iterator[None]:
        """Run the jobs of another app, too."""
        self._apps.append(app)
        try:
            with self._attached(app):
                yield
        finally:
            self._apps.remove(app)

    @contextmanager
    def _attached(self, app: WorkerApp) -> Iterator[None]:
        self._in_memory.client.configure(f"{app.path}/*", order="priority")  # it stores no records
        with super()._attached(app):
            yield

    def run_ready(self) -> None:
        while self._should_start():
            calls: _Calls = SimpleQueue()
            working = asyncio.run_coroutine_threadsafe(self._work(calls), self._loop)
            working.add_done_callback(partial(_end_calls, calls))
            try:
                for call in iter(calls.get, None):
                    call()
                if (error := working.result()) is not None:
                    raise error
            finally:
                working.cancel()
                self._is_working.release()

    async def arun_ready(self) -> None:
        while self._should_start():
            try:
                if (error := await self._work(None)) is not None:
                    raise error
            finally:
                self._is_working.release()

    def _should_start(self) -> bool:
        """Take ``_is_working`` if a job is ready and no worker is running."""
        names = [function.queue for _, function in runnable_functions(self._apps)]
        if not names or self._is_working.locked():
            return False
        queues = self._in_memory.client.queues(exact=names)
        is_busy = node_of(self.queue).is_busy
        is_ready = any(queue.ready and is_busy(queue.name) for queue in queues)
        return is_ready and self._is_working.acquire(blocking=False)

    async def _work(self, calls: _Calls | None) -> BaseException | None:
        """Run a worker until no job is ready, or a job stops it. Return the first error that no retry has resolved."""
        self._errors.clear()
        runnable = runnable_functions(self._apps)
        async with self.queue.async_client() as client:
            queues = [function.queue for _, function in runnable]
            worker = Worker(client, *queues, clock=SYSTEM_CLOCK)
            for app, function in runnable:
                config = spec_of(function).config
                # Without a limit on attempts, the backoff is what ends the retries.
                backoff = Backoff(0, 0) if config.attempts else config.backoff
                handle_jobs(worker, function, self._handler(app, function, calls), backoff)
            async with self._serving(worker) as serving:
                idle = asyncio.create_task(self._wait_until_idle(client, worker))
                try:
                    await asyncio.wait({serving, idle}, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    idle.cancel()
        return next(iter(self._errors.values()), None)

    def _handler(
        self, app: WorkerApp, function: JobFunction[..., Any], calls: _Calls | None
    ) -> Handler:
        if spec_of(function).is_workflow:  # it has subscribed to a topic
            handler: Any = _refuse_workflow
        else:
            handler = job_handler(function, app_state(app).middlewares)

        async def run_async(task: Task, context: Context | BatchCall) -> Any:
            with self._recording_error(task):
                return self._recorded(task, context, await handler(task, context))

        @uses_context_call
        def run_sync(task: Task, context: Context | BatchCall) -> Any:
            with self._recording_error(task):
                call = partial(handler, task, context)
                if calls is None:
                    return self._recorded(task, context, call())
                try:
                    return self._recorded(task, context, _call_in_thread(calls, call))
                finally:
                    channel = channel_of(
                        context.contexts[0] if isinstance(context, BatchCall) else context
                    )
                    if after := channel.after_commit:
                        channel.after_commit = lambda *args: _call_in_thread(
                            calls, partial(after, *args)
                        )

        return run_async if is_async_function(handler) else run_sync

    def _recorded(self, task: Task, context: Context | BatchCall, result: Any) -> Any:
        """Return what a handler has returned. That of a batch returns the error of its job, instead of raising it."""
        for outcome in [*context.left.values(), *result] if isinstance(context, BatchCall) else ():
            if isinstance(outcome, BaseException):
                self._record_error(task, outcome)
        return result

    @contextmanager
    def _recording_error(self, task: Task) -> Iterator[None]:
        self._errors.pop(task.id, None)
        try:
            yield
        except BaseException as error:
            self._record_error(task, error)
            raise

    def _record_error(self, task: Task, error: BaseException) -> None:
        reason = only_error(error)
        if isinstance(reason, IncompatibleCode):  # a test has no worker with other code
            self._errors[task.id] = reason.__cause__ or TypeError(str(reason))
        elif isinstance(reason, Snooze):
            reason.scope = "job"  # the clock stands still, so other jobs would never run
        elif not isinstance(reason, FunctionStopped | asyncio.CancelledError):
            self._errors[task.id] = error


async def _refuse_workflow(task: Task, _context: Context) -> None:
    raise MisuseError(
        f"app.inline() cannot run the workflow {task.queue}: use raftq.testing.InMemoryApp"
    )


async def _running_loop(_client: AsyncClient) -> asyncio.AbstractEventLoop:
    return asyncio.get_running_loop()


def _end_calls(calls: _Calls, _working: object) -> None:
    calls.put(None)


def _call_in_thread(calls: _Calls, function: Callable[[], Any]) -> Any:
    """Let the thread that serves ``calls`` call a function in the current context, and return its result."""
    outcome: Future[Any] = Future()
    context = copy_context()

    def call() -> None:
        try:
            outcome.set_result(context.run(function))
        except BaseException as error:  # noqa: BLE001 - raised by ``outcome.result``
            outcome.set_exception(error)

    calls.put(call)
    return outcome.result()
