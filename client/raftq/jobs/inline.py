"""Run jobs at once in the process that enqueues them, for tests. An in-memory cluster stores their state.

Arguments and results are encoded as for a worker. Job handles query the in-memory cluster instead of a node.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from threading import Timer
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from raftq.client.async_client import FIRST, AsyncClient
from raftq.client.sync_client import run_on
from raftq.errors import DependencyError
from raftq.jobs.cancel_and_rerun import replacement
from raftq.jobs.current import CurrentJob, check_may_wait, current_job_or_none
from raftq.jobs.enqueue import send
from raftq.jobs.functions import AsyncFunction, JobFunction
from raftq.jobs.handler import handler_of
from raftq.jobs.handles import Job
from raftq.model.tasks import Change, Insert, Modification, Task
from raftq.worker.contexts import with_own_sentry_scopes
from raftq.worker.error_text import format_error
from raftq.worker.exceptions import Snooze, Waits, only_error
from raftq.worker.execution import WorkTimeoutError
from raftq.worker.handlers import Context
from raftq.worker.interrupts import InterruptibleCall
from raftq.worker.settlements import Replacement

if TYPE_CHECKING:
    from raftq.jobs.app import App

T = TypeVar("T")

CLAIMANT: Final = "inline"
LEASE_S: Final = 3_600  # a job is claimed only so that its state shows as running

_is_in_client_loop: Final = ContextVar("raftq_is_in_client_loop", default=False)
"""True inside a job that runs in the event loop of the first app's own client (``run_coroutine``)."""


_runners: Final[list["InlineRunner"]] = []
"""The runners of the open ``app.inline()`` blocks, the innermost last."""


class InlineRunner:
    """Runs the jobs of some apps, and those that they enqueue.

    If a function raises, the job has failed, and the call that enqueued it raises too, at once. The jobs that this call
    would have run next stay in their queues, and do not run.
    """

    def __init__(self) -> None:
        from raftq.testing.memory import MemoryQueue  # noqa: PLC0415 - only tests need it

        self.apps: list[App] = []
        self._queue = MemoryQueue()
        self._enqueued_in: dict[str, CurrentJob | None] = {}
        """For the id of each job, the run that has enqueued it; None if the test itself has."""

    def request(self, operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Run ``operation(client)`` on the in-memory cluster, without an event loop.

        The cluster answers at once, except to a request that waits for a change. Inline, nothing could make that change.
        """
        coroutine = operation(self._queue.async_client(CLAIMANT))
        try:
            coroutine.send(None)
        except StopIteration as stop:
            result: T = stop.value
            return result
        coroutine.close()
        raise RuntimeError("a job that runs inline cannot be waited for")

    def refuse_own_job(self, job: Job[Any]) -> None:
        """Raise ``Reject`` if the running job has enqueued ``job``, because in a worker it may not wait for that job."""
        current = current_job_or_none()
        if current is not None and self._enqueued_in.get(job.id) is current:
            check_may_wait(job, is_over=False)  # always raises

    def enqueue(self, jobs: Iterable[tuple[Job[Any], Insert]]) -> None:
        """Insert jobs and run them, except those whose keys are taken."""
        self._run_ready(self._insert(jobs))

    async def aenqueue(self, jobs: Iterable[tuple[Job[Any], Insert]]) -> None:
        """The same as :meth:`enqueue`, in the running event loop."""
        await self._arun_ready(self._insert(jobs))

    def _run_ready(self, ids: Sequence[str]) -> None:
        """Run those of the given jobs that are ready, and then the jobs that they enqueue or unblock."""
        waiting = list(ids)
        while waiting:
            if execution := self._claim(waiting.pop(0)):
                waiting += execution.run()

    async def _arun_ready(self, ids: Sequence[str]) -> None:
        """The same as :meth:`_run_ready`, in the running event loop."""
        waiting = list(ids)
        while waiting:
            if execution := self._claim(waiting.pop(0)):
                waiting += await execution.arun()

    def run_coroutine(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the event loop of the first app's client, or in a new one if the calling job blocks that loop.

        That happens if an ``async def`` job calls the blocking ``enqueue`` of another ``async def`` job.
        """

        async def marked(_client: AsyncClient) -> T:
            _is_in_client_loop.set(True)
            return await coroutine

        if not _is_in_client_loop.get():
            return run_on(self.apps[0].client, marked)
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(copy_context().run, asyncio.run, coroutine).result()

    def call_method(
        self, job: Job[Any], operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> T:
        """Run a method of a job's handle, such as ``requeue``, and then the jobs that became ready through it."""
        result, ids = self._call_and_collect_ready(job, operation)
        self._run_ready(ids)
        return result

    async def acall_method(
        self, job: Job[Any], operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> T:
        """The same as :meth:`call_method`, in the running event loop."""
        result, ids = self._call_and_collect_ready(job, operation)
        await self._arun_ready(ids)
        return result

    def _call_and_collect_ready(
        self, job: Job[Any], operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> tuple[T, list[str]]:
        """Return the result of ``operation`` and, if the job has changed, its id and those of the jobs that wait for it."""
        ids = [job.id, *self.dependents(job.id)]
        before = self.find_task(job.id)
        result = self.request(operation)
        has_changed = self.find_task(job.id) != before
        return result, ids if has_changed else []

    def find_task(self, id_: str) -> Task | None:
        """Return the task of a job, or None if it was deleted."""
        tasks = self.request(lambda client: client.tasks(id=id_))
        return tasks[0] if tasks else None

    def dependents(self, id_: str) -> list[str]:
        """Return the ids of the jobs that wait for this job to end."""
        ids: list[str] = []
        cursor = FIRST
        while cursor:
            page = self.request(partial(AsyncClient.page, cursor=cursor, after=id_))
            ids += [task.id for task in page.tasks]
            cursor = page.next
        return ids

    def change(self, change: Change) -> Task:
        """Change the task of a job."""
        return self.request(lambda client: client.modify(changes=[change])).changed[0]

    def _insert(self, jobs: Iterable[tuple[Job[Any], Insert]]) -> list[str]:
        """Insert jobs without delay, expiry, priority and group. Return the ids of those whose keys were not taken."""
        new_ids = []
        for job, insert in jobs:
            undelayed = Insert(insert.queue, insert.value, id=job.id, after=insert.after)
            self.request(partial(send, job=job, insert=undelayed))
            if job.is_new:
                self._enqueued_in[job.id] = current_job_or_none()
                new_ids.append(job.id)
        return new_ids

    def enqueue_follow_ups(self, inserts: Sequence[Insert]) -> list[str]:
        """Enqueue those inserts that are jobs of the runner's apps, and return the ids of the new jobs."""
        return self._insert(
            (Job(function, str(insert.id)), insert)
            for insert in inserts
            if (function := self._function_of(insert.queue))
        )

    def _function_of(self, queue: str) -> JobFunction[..., Any] | None:
        return next((app.functions[queue] for app in self.apps if queue in app.functions), None)

    def _claim(self, id_: str) -> "_Execution | None":
        """Claim a job and return its run, or return None if a worker could not run it now."""
        task = self.find_task(id_)
        if task is None or task.at > self.request(lambda client: client.time()):
            return None
        function = self._function_of(task.queue)
        if function is None or function.rules.is_external:
            return None
        return _Execution(self, function, self.change(task.change(lease=LEASE_S)))


@contextmanager
def inlined(app: "App") -> Iterator[None]:
    """Run an app's jobs inline.

    Nested blocks of different apps share a runner, so that their jobs can interact. A nested block of the same app
    starts with a new, empty cluster.
    """
    is_shared = bool(_runners) and app not in _runners[-1].apps
    runner = _runners[-1] if is_shared else InlineRunner()
    previous, app.inline_runner = app.inline_runner, runner
    runner.apps.append(app)
    _runners.append(runner)
    try:
        yield
    finally:
        _runners.pop()
        runner.apps.pop()
        app.inline_runner = previous


class _Execution:
    """One run of a claimed job, in place of a worker.

    It makes no second attempt. The handler returns a *commit*: the ``Modification`` that finishes the job. Only its change
    of the job itself and its inserts of jobs are applied, because the in-memory cluster holds nothing but jobs. If the job
    is cancelled or enqueued again during the run, a *replacement* decides what becomes of its task.
    """

    def __init__(self, runner: InlineRunner, function: JobFunction[..., Any], task: Task) -> None:
        self._runner = runner
        self._function = function
        self._task = task  # as this run has last written it
        # The handler takes ``modified``, the time of the claim, for the current time. At time 0 no deadline has passed,
        # so ``expires=`` never cancels a job here, and a question does not time out between two runs.
        self._handler_context = Context(replace(task, modified=0), wake_writer=self._write_steps)
        self._contextvars = with_own_sentry_scopes(copy_context())
        self._timeout_s = function.rules.timeout_s
        self._next_ids: list[str] = []  # the jobs that may have become ready through this run

    def run(self) -> list[str]:
        """Run the job, and store its outcome. Return the ids of the jobs that may have become ready."""
        try:
            commit = self._contextvars.run(self._call)
            if isinstance(commit, Coroutine):
                commit = self._contextvars.run(
                    self._runner.run_coroutine, self._await_with_timeout(commit)
                )
        except BaseException as error:
            if not isinstance(reason := only_error(error), Snooze):
                self._store_failure(error)
                raise
            self._store_wait(reason)
        else:
            self._store_success(commit or Modification())
        return self._next_ids

    async def arun(self) -> list[str]:
        """The same as :meth:`run`, in the running event loop."""
        try:
            commit = self._contextvars.run(self._call)
            if isinstance(commit, Coroutine):
                commit = await asyncio.create_task(
                    self._await_with_timeout(commit), context=self._contextvars
                )
        except BaseException as error:
            if not isinstance(reason := only_error(error), Snooze):
                self._store_failure(error)
                raise
            self._store_wait(reason)
        else:
            self._store_success(commit or Modification())
        return self._next_ids

    def _call(self) -> Any:
        """Call the job's handler. Return its commit, or a coroutine if the job is an ``async def``."""
        call: Any = handler_of(self._function, self._function.app.middlewares)
        # An ``async def`` gets its timeout from ``_await_with_timeout``.
        if self._timeout_s is None or isinstance(self._function, AsyncFunction):
            return call(self._handler_context.task, self._handler_context)
        interruptible = InterruptibleCall()
        # The handler calls a def function through this attribute.
        self._handler_context.call = interruptible.run
        timer = Timer(self._timeout_s, interruptible.interrupt, [WorkTimeoutError(self._timeout_s)])
        timer.start()
        try:
            return call(self._handler_context.task, self._handler_context)
        finally:
            timer.cancel()

    async def _await_with_timeout(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await the coroutine that ``_call`` has returned, with the job's timeout."""
        if self._timeout_s is None:
            return await coroutine
        work = asyncio.ensure_future(coroutine)
        error = WorkTimeoutError(self._timeout_s)
        # The error is the message of the cancellation. The handler raises it in place of the CancelledError.
        timer = asyncio.get_running_loop().call_later(self._timeout_s, work.cancel, error)
        try:
            return await work
        finally:
            timer.cancel()

    def _write_steps(self) -> None:
        """Write the task's value, and wake the steps that have put their results into it and wait until it is written.

        The context calls this for each new value. If no step waits (``context.stores``), as for a note, nothing is written.
        """
        context = self._handler_context
        if waiting_steps := len(context.stores):
            self._task = self._runner.change(self._task.change(value=context.latest_value))
            context.resolve_stores(waiting_steps)

    def _store_failure(self, error: BaseException) -> None:
        task, value = self._task, self._handler_context.latest_value
        queue, err = self._function.error_queue, format_error(only_error(error) or error)
        self._store(
            task.change(queue=queue, delay=0, attempt=task.attempt + 1, err=err, value=value)
        )

    def _store_wait(self, later: Snooze) -> None:
        """Delay the job. If it waits for the parts of a ``map`` or for a question, also block it until they end."""
        value = self._handler_context.latest_value if later.value is UNSET else later.value
        is_replaced = self._replacement() is not None
        self._store(self._task.change(delay=later.delay_ms / 1_000, value=value))
        if not isinstance(later, Waits):
            return
        if not is_replaced:
            # Block the job in the same write that inserts its question, which ``_store`` cannot do.
            changes, inserts = [self._newest_task().change(after=later.after)], later.inserts
            self._runner.request(lambda client: client.modify(changes=changes, inserts=inserts))
        self._next_ids += later.after  # the parts, which ``map`` has inserted, run next

    def _store_success(self, commit: Modification) -> None:
        """Store a successful run. Run its follow-ups next, unless it was cancelled, and the jobs that waited for it."""
        dependents = self._runner.dependents(self._task.id)
        is_cancelled = (requested := self._replacement()) is not None and requested.is_cancelled
        self._store(next((change for change in commit.changes if change.id == self._task.id), None))
        if not is_cancelled:
            self._next_ids += self._runner.enqueue_follow_ups(commit.inserts)
        self._next_ids += dependents

    def _store(self, change: Change | None) -> None:
        """Apply ``change`` to the job's task, or delete the task if it is None. If there is a replacement, apply that instead."""
        if requested := self._replacement():
            self._change_or_delete(self._newest_task(), requested.change)
            # A rerun runs next. If the job was only cancelled, ``_claim`` will skip it.
            self._next_ids.append(self._task.id)
            return
        if change is not None:  # its version may be from before a step wrote the task
            change = dataclasses.replace(change, version=self._task.version)
        self._change_or_delete(self._task, change)

    def _replacement(self) -> Replacement | None:
        """Return what to commit if the job was cancelled while it ran, or enqueued again with the same key."""
        return replacement(self._newest_task(), self._function.queue, self._function.rules.keep_ms)

    def _newest_task(self) -> Task:
        return self._runner.find_task(self._task.id) or self._task

    def _change_or_delete(self, task: Task, change: Change | None) -> None:
        # If the task was deleted or changed in another way, the outcome is dropped, as a worker would drop it.
        with suppress(DependencyError):
            if change is None:
                self._runner.request(lambda client: client.delete(task))
            else:
                self._runner.change(change)
