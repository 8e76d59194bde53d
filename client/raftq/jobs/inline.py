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
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from raftq.client import AsyncClient
from raftq.errors import DependencyError
from raftq.jobs.current import CurrentJob, check_may_wait, current_job_or_none
from raftq.jobs.enqueue import send
from raftq.jobs.functions import JobFunction
from raftq.jobs.handler import handler_of
from raftq.jobs.handles import Job
from raftq.jobs.job_state import replacement
from raftq.tasks import Change, Insert, Modification, Task
from raftq.worker.contexts import with_own_sentry_scopes
from raftq.worker.execution import WorkTimeoutError
from raftq.worker.handlers import Context
from raftq.worker.interrupts import InterruptibleCall
from raftq.worker.retry_policy import Later, Waits, format_error, only_error

if TYPE_CHECKING:
    from raftq.jobs.app import App

T = TypeVar("T")

CLAIMANT: Final = "inline"
LEASE_S: Final = 3_600  # a job is claimed only so that its state shows as running

_is_in_client_loop: Final = ContextVar("raftq_is_in_client_loop", default=False)
"""True inside a job that runs in the client's event loop."""


_runners: Final[list["InlineRunner"]] = []
"""The runners of the open ``app.inline()`` blocks, the innermost last."""


class InlineRunner:
    """Runs the jobs of some apps, and those that they enqueue.

    If a function raises, the job has failed, and the call that enqueued it raises too.
    """

    def __init__(self) -> None:
        from raftq.testing.memory import MemoryQueue  # noqa: PLC0415 - only tests need it

        self.apps: list[App] = []
        self._queue = MemoryQueue()
        self._enqueued_in: dict[str, CurrentJob | None] = {}
        """For the id of each job, the run that has enqueued it; None if the test itself has."""

    def run_sync(self, operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Run ``operation(client)`` on the in-memory cluster. It never suspends, so no event loop is needed."""
        coroutine = operation(self._queue.async_client(CLAIMANT))
        try:
            coroutine.send(None)
        except StopIteration as stop:
            result: T = stop.value
            return result
        coroutine.close()
        raise RuntimeError("a job that runs inline cannot be waited for")

    def check_may_wait(self, job: Job[Any]) -> None:
        """Refuse to wait for a job if a real worker would refuse it.

        Raises:
            Reject: the running job has enqueued this one, and would have to wait for it.
        """
        if self._enqueued_in.get(job.id) is current_job_or_none():
            check_may_wait(job)

    def run(self, jobs: Iterable[tuple[Job[Any], Insert]]) -> None:
        """Run some jobs in a program without an event loop, unless their keys are taken."""
        self.run_ready(self._enqueue(jobs))

    async def arun(self, jobs: Iterable[tuple[Job[Any], Insert]]) -> None:
        """Run some jobs in the running event loop, unless their keys are taken."""
        await self.arun_ready(self._enqueue(jobs))

    def run_ready(self, ids: Sequence[str]) -> None:
        """Run those of the given jobs that are ready, and then the jobs that they enqueue or unblock."""
        waiting = list(ids)
        while waiting:
            if execution := self._claim(waiting.pop(0)):
                waiting += execution.run()

    async def arun_ready(self, ids: Sequence[str]) -> None:
        """The same as :meth:`run_ready`, in the running event loop."""
        waiting = list(ids)
        while waiting:
            if execution := self._claim(waiting.pop(0)):
                waiting += await execution.arun()

    def run_coroutine(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the client's event loop, or in a new one if the calling job is blocking that loop."""

        async def run(_client: AsyncClient) -> T:
            _is_in_client_loop.set(True)
            return await coroutine

        if not _is_in_client_loop.get():
            return self.apps[0].client.run(run)
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(copy_context().run, asyncio.run, coroutine).result()

    def call_method(
        self, job: Job[Any], operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> T:
        """Run a method of a job's handle, such as ``requeue``, and then the jobs that became ready through it."""
        result, ids = self._call_and_collect_ready(job, operation)
        self.run_ready(ids)
        return result

    async def acall_method(
        self, job: Job[Any], operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> T:
        """The same as :meth:`call_method`, in the running event loop."""
        result, ids = self._call_and_collect_ready(job, operation)
        await self.arun_ready(ids)
        return result

    def _call_and_collect_ready(
        self, job: Job[Any], operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]
    ) -> tuple[T, list[str]]:
        """Return the result of ``operation`` and, if the job has changed, its id and those of the jobs that wait for it."""
        ids = [job.id, *self.dependents(job.id)]
        before = self.find_task(job.id)
        result = self.run_sync(operation)
        has_changed = self.find_task(job.id) != before
        return result, ids if has_changed else []

    def find_task(self, id_: str) -> Task | None:
        """Return the task of a job, or None if it was deleted."""
        tasks = self.run_sync(lambda client: client.tasks(id=id_))
        return tasks[0] if tasks else None

    def dependents(self, id_: str) -> list[str]:
        """Return the ids of the jobs that wait for this job to end."""
        return [task.id for task in self.run_sync(lambda client: client.page(after=id_)).tasks]

    def change(self, change: Change) -> Task:
        """Change the task of a job."""
        return self.run_sync(lambda client: client.modify(changes=[change])).changed[0]

    def _enqueue(self, jobs: Iterable[tuple[Job[Any], Insert]]) -> list[str]:
        """Insert jobs without their delays. Return the ids of those whose keys were not taken."""
        new_ids = []
        for job, insert in jobs:
            self._enqueued_in[job.id] = current_job_or_none()
            undelayed = Insert(insert.queue, insert.value, id=job.id, after=insert.after)
            self.run_sync(partial(send, job=job, insert=undelayed))
            if job.is_new:
                new_ids.append(job.id)
        return new_ids

    def enqueue_follow_ups(self, inserts: Sequence[Insert]) -> list[str]:
        """Enqueue those inserts that are jobs of the runner's apps, and return the ids of the new jobs."""
        return self._enqueue(
            (Job(function, str(insert.id)), insert)
            for insert in inserts
            if (function := self._function_of(insert.queue))
        )

    def _function_of(self, queue: str) -> JobFunction[..., Any] | None:
        return next((app.functions[queue] for app in self.apps if queue in app.functions), None)

    def _claim(self, id_: str) -> "_Execution | None":
        """Claim a job and return its run, or return None if a worker could not run it now."""
        task = self.find_task(id_)
        if task is None or task.at > self.run_sync(lambda client: client.time()):
            return None
        function = self._function_of(task.queue)
        if function is None or function.rules.is_external:
            return None
        return _Execution(self, function, self.change(task.change(lease=LEASE_S)))


@contextmanager
def inlined(app: "App") -> Iterator[None]:
    """Run an app's jobs inline. Nested blocks of different apps share a runner, so that their jobs can interact."""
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
    """One run of a claimed job. This class does what a worker would do, but makes no second attempt."""

    def __init__(self, runner: InlineRunner, function: JobFunction[..., Any], task: Task) -> None:
        self._runner = runner
        self._function = function
        self._task = _never_expiring(task)  # as this run has last written it
        self._handler_context = Context(self._task, wake_writer=self._write)
        self._contextvars = with_own_sentry_scopes(copy_context())
        self._timeout_s = function.rules.timeout_s
        self._commit: Modification | None = None  # what the handler has returned
        self._next_ids: list[str] = []  # the jobs that may have become ready through this run

    def run(self) -> list[str]:
        """Run the job, and store its outcome. Return the ids of the jobs that may have become ready."""
        with self:
            outcome = self._contextvars.run(self._call)
            if isinstance(outcome, Coroutine):
                outcome = self._contextvars.run(
                    self._runner.run_coroutine, self._await_with_timeout(outcome)
                )
            self._commit = outcome
        return self._next_ids

    async def arun(self) -> list[str]:
        """The same as :meth:`run`, in the running event loop."""
        with self:
            outcome = self._contextvars.run(self._call)
            if isinstance(outcome, Coroutine):
                outcome = await asyncio.create_task(
                    self._await_with_timeout(outcome), context=self._contextvars
                )
            self._commit = outcome
        return self._next_ids

    def _call(self) -> Any:
        """Call the job's handler. Return its commit, or a coroutine if the job is an ``async def``."""
        call: Any = handler_of(self._function, self._function.app.middlewares)
        if self._timeout_s is None:
            return call(self._task, self._handler_context)
        interruptible = InterruptibleCall()
        self._handler_context.call = interruptible.run
        timer = Timer(self._timeout_s, interruptible.interrupt, [WorkTimeoutError(self._timeout_s)])
        timer.start()
        try:
            return call(self._task, self._handler_context)
        finally:
            timer.cancel()

    async def _await_with_timeout(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await the coroutine that ``_call`` has returned, with the job's timeout."""
        if self._timeout_s is None:
            return await coroutine
        work = asyncio.ensure_future(coroutine)
        error = WorkTimeoutError(self._timeout_s)
        timer = asyncio.get_running_loop().call_later(self._timeout_s, work.cancel, error)
        try:
            return await work
        finally:
            timer.cancel()

    def _write(self) -> None:
        """Write the task's value if a step is waiting for that."""
        if pending_stores := len(self._handler_context.stores):
            task = self._runner.change(self._task.change(value=self._handler_context.latest_value))
            self._task = _never_expiring(task)
            self._handler_context.resolve_stores(pending_stores)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, exc: BaseException | None, _traceback: object) -> bool:
        """Store the outcome: the job has finished, has to wait, or has failed. Only a failure is raised to the caller."""
        task, value, error = self._task, self._handler_context.latest_value, only_error(exc)
        if error is None:
            self._store_success(self._commit or Modification())
        elif isinstance(error, Later):
            value = value if error.value is UNSET else error.value
            self._store(task.change(delay=error.delay_ms / 1_000, value=value))
            if isinstance(error, Waits):
                self._block(error)
        else:
            error_queue, err = self._function.error_queue, format_error(error)
            attempt = task.attempt + 1
            self._store(
                task.change(queue=error_queue, delay=0, attempt=attempt, err=err, value=value)
            )
        return isinstance(error, Later)

    def _block(self, waits: Waits) -> None:
        """Make the job wait for the tasks that its steps have created, and run those next.

        ``job.map`` creates a *part* for each item, and ``job.wait_for`` a *question* that ends when it is answered.
        """
        (task,) = self._runner.run_sync(lambda client: client.tasks(id=self._task.id))
        changes = [task.change(after=waits.after)]
        self._runner.run_sync(lambda client: client.modify(changes=changes, inserts=waits.inserts))
        self._next_ids += waits.after

    def _store_success(self, commit: Modification) -> None:
        """Store a successful run, and queue its follow-ups and the jobs that waited for it."""
        dependents = self._runner.dependents(self._task.id)
        own_change = next((change for change in commit.changes if change.id == self._task.id), None)
        if self._store(own_change):
            self._next_ids += self._runner.enqueue_follow_ups(commit.inserts)
        self._next_ids += dependents

    def _store(self, change: Change | None) -> bool:
        """Apply ``change`` to the job's task, or delete the task if it is None. Return False if the job was cancelled.

        If the job was cancelled while it ran, or enqueued again with the same key, that wins over ``change``.
        """
        newest = self._runner.find_task(self._task.id) or self._task
        override = replacement(newest, self._function.queue, self._function.rules.keep_ms)
        if override is None:
            if change is not None:  # it may be from before a step wrote the task
                change = dataclasses.replace(change, version=self._task.version)
            self._change_or_delete(self._task, change)
            return True
        self._next_ids.append(newest.id)
        self._change_or_delete(newest, override.change)
        return not override.is_cancelled

    def _change_or_delete(self, task: Task, change: Change | None) -> None:
        # If the task was deleted or changed in another way, the outcome is dropped, as a worker would drop it.
        with suppress(DependencyError):
            if change is None:
                self._runner.run_sync(lambda client: client.delete(task))
            else:
                self._runner.change(change)


def _never_expiring(task: Task) -> Task:
    """Return the task as if it were claimed at time 0, which is before any deadline that ``expires=`` sets."""
    return replace(task, modified=0)
