"""Call a handler once for a batch of tasks. After a failure, split the batch to find the task that causes it.

Each task keeps its own :class:`~raftq.worker.execution.TaskRun`, with its lease, timeout and commit. Only the call is
shared. The call is interrupted only after every task's run has been interrupted. So a task that is cancelled or loses
its lease waits for the other tasks.

A failed call does not show which task is at fault. So it counts as an attempt of each task, but dead-letters a task
only if that task was alone in the call. The tasks store only the error's class, because the error message may quote any
task of the batch.

After a failed call, each retried task gets a ``max_batch``, the size of the largest batch that it may join. The first
rule that applies sets it:

1. If the next attempt is the task's last, the task runs alone.
2. If the error is retryable and looks like an outage (see ``CallHistory``), there is no limit. But one task may be
   retried alone, as a *probe*, to test whether bad tasks are the real cause.
3. Otherwise the limit is half the size of the failed call.

Retries have no random jitter, which would scatter a batch. Instead, tasks that fail at about the same time become ready
together. Halved batches and probes become ready a little earlier. Otherwise they would be claimed in one batch with the
other tasks, and their small ``max_batch`` would limit that whole batch.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from msgspec import UNSET

from raftq.errors import MisuseError
from raftq.model.tasks import Change, Modification, Task, next_attempt
from raftq.worker.calls.attempt_threads import AttemptThreads
from raftq.worker.calls.handlers import Context, channel_of
from raftq.worker.calls.interrupts import InterruptibleCall, call_directly
from raftq.worker.exceptions import RetryError, Snooze, only_error
from raftq.worker.execution import TaskRun, WorkerServices
from raftq.worker.logs.attempt_logs import AttemptLog
from raftq.worker.outcomes.completions import Completion
from raftq.worker.outcomes.error_text import frames_of
from raftq.worker.queue_config import QueueConfig
from raftq.worker.shared_state import Limit

# When the supervisor process kills a worker for a timeout, it blames the task whose id and claim count are in the
# call's timeout record (``Limit``). A call with several tasks records this impossible claim count, so that no task
# matches. The kill then counts as a worker crash for each task of the call.
_NO_CLAIM: Final = -1
_NAMED_JOBS: Final = 10  # the maximum number of ids in a log record's ``raftq_job_id``


class BatchCall:
    """One call of a handler for a whole batch of tasks. The handler's arguments are the first task and this object.

    The handler returns one outcome for each task in :attr:`contexts`, except the tasks that it has passed to
    :meth:`leave`. An outcome is what the handler of a single task would return, or the exception that it would raise.
    """

    def __init__(self, services: WorkerServices, config: QueueConfig) -> None:
        self.contexts: list[Context] = []
        """The context of each task, in the queue's order."""
        self.call: Callable[..., Any] = call_directly
        """Calls a function so that the worker can interrupt it, like ``HandlerChannel.call``."""
        self.left: dict[Context, object] = {}
        """The outcome of each task that the handler has taken out of the batch with :meth:`leave`."""
        self._services = services
        self._config = config
        self._waiting: dict[Context, tuple[TaskRun, asyncio.Future[Any]]] = {}
        self._interrupted: dict[Context, BaseException] = {}  # the reason for each interrupted run
        self._work: asyncio.Future[Any] | None = None
        self._interruptible = InterruptibleCall()
        self._attempt = AttemptThreads()
        # These fields are set when the call has ended.
        self._called: list[Context] = []
        self._has_raised = False
        # Whether the call's failure looks like an outage, rather than one bad task. None until that is decided.
        self._is_outage: bool | None = None

    def leave(self, context: Context, outcome: object) -> None:
        """Take a task out of the batch, and end it with ``outcome``.

        The handler does this before it calls the user's function, for example if it cannot decode the task.
        Thread-safe.
        """
        self.left[context] = outcome
        self._services.threads.loop.call_soon_threadsafe(self._end_early, context)

    # --- the call ---------------------------------------------------------------------------------

    def join(self, run: TaskRun) -> "asyncio.Future[Any]":
        """Return a future for the outcome of a run. All runs must join in the same turn of the event loop."""
        loop = self._services.threads.loop
        context = run.lease.context
        if not self.contexts:
            loop.call_soon(self._start)
        self.contexts.append(context)
        outcome = loop.create_future()
        self._waiting[context] = run, outcome
        return outcome

    def _start(self) -> None:
        services = self._services
        handler = self._config.handler
        task = self.contexts[0].task
        self.call = self._interruptible.run
        if self._config.timeout_s is not None and (shared := services.shared):
            claims = task.claims if len(self.contexts) == 1 else _NO_CLAIM
            limit = Limit(task.id, claims, self._config.timeout_s)
            self.call = partial(shared.call_in_thread, limit, self.call)
            if handler.is_async:
                watched = partial(shared.call_async, limit, handler.function)
                handler = replace(handler, function=watched)
        log = self._share_log()
        name = f"{task.queue} {task.id}"
        variables = services.contexts.new(task, log)
        self._work = handler.start(
            services.threads, task, self, attempt=self._attempt, variables=variables, name=name
        )
        self._work.add_done_callback(lambda _work: log.close())
        self._work.add_done_callback(self._on_done)
        self._interrupt_if_unwanted()

    def _share_log(self) -> AttemptLog:
        """Create one log for the whole batch call, and return it. Each task's commit stores all lines of that log."""
        tasks = [context.task for context in self.contexts]
        ids = ",".join(task.id for task in tasks[:_NAMED_JOBS])
        others = len(tasks) - _NAMED_JOBS
        log = AttemptLog(f"{ids},+{others}" if others > 0 else ids, self._config.new_lines(*tasks))
        for run, _ in self._waiting.values():
            run.attempt_log.lines = log.lines
        return log

    def interrupt(self, run: TaskRun, reason: BaseException) -> None:
        """Mark one task's run as interrupted. Once all runs are marked, interrupt the batch call."""
        if run.lease.context in self._waiting:
            self._interrupted[run.lease.context] = reason
            self._interrupt_if_unwanted()

    def _interrupt_if_unwanted(self) -> None:
        is_unwanted = 0 < len(self._interrupted) == len(self._waiting)
        if self._work is None or self._attempt.is_interrupted or not is_unwanted:
            return
        self._attempt.is_interrupted = True
        reason = next(reversed(self._interrupted.values()))
        if self._config.handler.is_async:
            self._work.cancel(reason)
        else:
            self._interruptible.interrupt(reason)
        for run, _ in self._waiting.values():
            run.watch_interrupted()

    def _end_early(self, context: Context) -> None:
        if context in self._waiting:
            self._end(context, self.left[context])
            self._interrupt_if_unwanted()

    def _on_done(self, work: "asyncio.Future[Any]") -> None:
        for context in self.left.keys() & self._waiting.keys():
            self._end(context, self.left[context])
        self._called = list(self._waiting)
        error = asyncio.CancelledError() if work.cancelled() else work.exception()
        self._has_raised = error is not None
        if error is None and self._called and not self._attempt.is_interrupted:
            self._config.calls.add_success(any(context.task.max_batch for context in self._called))
        if error is not None and len({context.task.group for context in self._called}) > 1:
            error = _for_several_groups(error)
        outcomes = work.result() if error is None else [error] * len(self._called)
        for context, outcome in zip(self._called, outcomes, strict=True):
            channel_of(context).was_stop_seen |= self._interruptible.was_caught
            self._end(context, outcome)
        # Break a reference cycle. It would keep the handler's exception and local variables in memory.
        self._work = None

    def _end(self, context: Context, outcome: object) -> None:
        _, future = self._waiting.pop(context)
        self._interrupted.pop(context, None)
        if future.done():  # the run was abandoned, so nobody waits for its outcome
            return
        if isinstance(outcome, asyncio.CancelledError):
            future.cancel()
        elif isinstance(outcome, StopIteration):
            # ``Future.set_exception`` refuses ``StopIteration``, so report a ``RuntimeError`` instead.
            future.set_exception(RuntimeError(f"the handler returned {outcome!r}"))
        elif isinstance(outcome, BaseException):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)

    # --- retries ----------------------------------------------------------------------------------

    def adjusted(self, run: TaskRun, completion: Completion, has_timed_out: bool) -> Completion:
        """Adapt ``completion``, which the retry policy has chosen for a single task, to the retry rules of a batch."""
        if completion.kind not in ("retried", "moved"):
            return completion
        context = run.lease.context
        attempts = self._config.policy.attempts
        is_final = completion.kind == "moved"
        has_call_failed = (self._has_raised or has_timed_out) and context not in self.left
        is_shared = has_call_failed and len(self.contexts) - len(self.left) > 1
        if is_final and not is_shared:
            return completion
        max_batch = self._max_batch_after_failure(context, is_final) if has_call_failed else 0
        attempt = next_attempt(context.task)
        if 0 < attempts <= attempt + 1:
            attempt = max(attempts - 1, context.task.attempt)
            max_batch = 1
        is_split = max_batch > 0 and len(self._called) > 1
        change = self._retry(context.task, completion, is_early=is_split)
        # Hide the application's error message, which may quote another task of the batch. If ``frames_of`` finds no
        # application code in the traceback, the error comes from raftq, and its message is safe to store.
        if is_shared and (error := completion.error) is not None and frames_of(error):
            err = f"{type(error).__name__}: its batch has failed; the worker's log has the message"
            change = replace(change, err=err)
        changes = [replace(change, attempt=attempt, max_batch=max_batch)]
        return replace(completion, kind="retried", modification=Modification(changes=changes))

    def _max_batch_after_failure(self, context: Context, is_final: bool) -> int:
        if self._is_outage is None and not is_final:
            self._is_outage = self._config.calls.add_failure()
        size = len(self._called)
        if self._is_outage:
            now_ms = self._services.client.clock.time_ms()
            return int(
                size > 1 and context is self._called[0] and self._config.calls.add_probe(now_ms)
            )
        return (size + 1) // 2

    def _retry(self, task: Task, completion: Completion, *, is_early: bool) -> Change:
        """Return the change that retries a failed task, even if the retry policy has chosen to dead-letter it."""
        (change,) = completion.modification.changes
        error = completion.error
        if isinstance(error, RetryError) and error.delay_ms is not None:
            delay_ms = error.delay_ms
        else:
            backoff = self._config.policy.backoff
            delay_ms = round(backoff.longest_s(task.attempt) * 1_000)
            due_ms = self._services.client.clock.time_ms() + delay_ms
            # Tasks that fail at about the same time should be retried in one batch. So add no random jitter, and round
            # the time of the retry (``due_ms``) down to a multiple of ``step_ms``.
            step_ms = int(delay_ms * backoff.jitter / 2)
            delay_ms -= due_ms % max(1, step_ms) + (step_ms if is_early else 0)
        return replace(change, queue=None, delay_ms=delay_ms, result=UNSET, reason_code="")


def _for_several_groups(error: BaseException) -> BaseException:
    """Return the outcome for the tasks of a call that spans several groups and has raised ``error``.

    A ``Snooze`` is allowed only with the scope ``queue`` or ``limit``. Any other becomes a MisuseError, because it does
    not say which of the groups should wait. All other errors are returned unchanged.
    """
    snooze = only_error(error)
    if not isinstance(snooze, Snooze) or snooze.scope in ("queue", "limit"):
        return error
    return MisuseError(
        'a call with several groups can raise Snooze only with scope="queue" or "limit":'
        " return it in the position of an item, or use per_group=True"
    )
