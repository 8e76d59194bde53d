"""Run one attempt of a workflow step, and turn its outcome into an event for the journal.

The attempt runs on the worker's own event loop or in a thread.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from inspect import isawaitable
from typing import Any, Final, NamedTuple, NoReturn

from msgspec.structs import replace

from raftq.client.async_client import calls_of
from raftq.errors import MisuseError
from raftq.jobs.config import JobConfig
from raftq.jobs.current import CurrentJob
from raftq.jobs.definition import JobDefinition, active_run
from raftq.jobs.handler import Middleware, around, around_async
from raftq.jobs.large_results import encode_without_blocking
from raftq.jobs.run_state import RunState
from raftq.jobs.serialization.arguments import Result
from raftq.jobs.serialization.codec import copy_from_trial, json_or_text
from raftq.jobs.serialization.stored_errors import store_error
from raftq.jobs.streams import encode_chunk
from raftq.model.values import check_size
from raftq.wire.journal import entries as wire
from raftq.worker.calls.attempt_threads import AttemptThreads
from raftq.worker.calls.handlers import Context
from raftq.worker.calls.interrupts import FunctionStopped, InterruptibleCall
from raftq.worker.exceptions import NoRoomError, RetryError, Snooze, only_error
from raftq.worker.execution import STUCK_S, WorkerServices
from raftq.worker.logs.attempt_logs import attempt_log
from raftq.worker.logs.contexts import running_task
from raftq.worker.logs.logs import log_failed_step, log_snoozed_step
from raftq.worker.outcomes.completions import snooze_reason
from raftq.worker.outcomes.error_text import headline
from raftq.worker.outcomes.retry_policy import RETRY_S, backoff_of
from raftq.worker.shared_state import Limit
from raftq.worker.streams import Output
from raftq.workflows.calls.decoded import check_validated_size
from raftq.workflows.calls.values import to_raw
from raftq.workflows.calls.variables import SharedVariables
from raftq.workflows.commands import Command
from raftq.workflows.journal import NO_ROOM

# When a step fails and will be retried, the journal stores at most this many characters of the error.
MAX_RETRY_ERROR_CHARS: Final = 300
# In a cancelled workflow, ``emit`` stops a step by raising a ``Snooze`` with this delay. Normally the cancellation then
# ends the step permanently. But if the workflow shields the step from cancellation, the step runs again after this
# delay.
CANCELLED_PAUSE: Final = "1m"


class StepCall(NamedTuple):
    """How to call a step's function. The ``Command`` that represents the step holds this in its ``action``."""

    call: Callable[[], Any]
    is_async: bool
    codec: Result
    config: JobConfig
    # Called after each attempt. It warns if an object that the step shares with the workflow's body has changed.
    check_arguments: Callable[[], None] | None
    variables: SharedVariables | None

    def is_final(self, error: BaseException | None, failures: int) -> bool:
        """Return whether this error ends the step's retries. ``failures`` is the number of earlier failures."""
        if isinstance(error, Snooze):
            return False
        return isinstance(error, MisuseError) or self.config.is_final(error, failures)


# No ``slots=True``: with it, Python 3.11 reports assigning an unknown attribute as a confusing TypeError about super().
@dataclass(frozen=True)
class CurrentStep:
    """The running step, from :func:`current_step`."""

    key: str
    """An idempotency key that is unique to this step. It is the same in every attempt, even after a requeue."""
    attempt: int
    """The number of failed attempts before this one."""
    name: str
    """The step's function, as ``module.name``."""
    workflow_id: str
    group: str
    """The workflow's ``group=``, or ""."""
    _emit: Callable[[object], object] = field(default=encode_chunk, repr=False, compare=False)
    _is_cancelled: Callable[[], bool] = field(default=bool, repr=False, compare=False)

    @property
    def is_cancelled(self) -> bool:
        """Whether the step should stop. True after a timeout, and after the step or the workflow was cancelled."""
        return self._is_cancelled()

    def emit(self, chunk: object) -> None:
        """Append a JSON value to the workflow's output, like :meth:`CurrentJob.emit`, and with the same errors.

        All chunks are stored before the step's result. Replaying the workflow does not emit them again.

        If the step is retried, the stream gets a ``retry`` event before the new attempt's chunks. If the workflow
        function never receives the step's result, the stream gets a ``discard`` event.

        A child workflow has its own stream. Forking a workflow does not copy the chunks.

        Raises:
            Snooze: the workflow was cancelled, which ``emit`` notices within a second. This ends the step. A step with
                an ``undo`` is not stopped in this way.
        """
        self._emit(chunk)


running_step: Final = ContextVar[CurrentStep | None]("raftq_step", default=None)


def current_step() -> CurrentStep:
    """Return the running step of a workflow.

    Raises:
        MisuseError: this function was not called by a step.
    """
    step = running_step.get()
    if step is None:
        raise MisuseError("no step is running: current_step() is for functions that flow.step runs")
    return step


class StepEnvironment(NamedTuple):
    """The objects that are shared by all step attempts during one claim of a workflow."""

    function: JobDefinition
    middlewares: Sequence[Middleware]
    context: Context
    services: WorkerServices


class _StepState(RunState):
    """The read-only job state that a middleware sees around a step.

    It describes the workflow's task, except that ``attempt`` counts the failures of the step.
    """

    def __init__(
        self, environment: StepEnvironment, failures: int, is_final: Callable[[BaseException], bool]
    ) -> None:
        task = environment.context.task
        super().__init__(environment.function, task, environment.context)
        self.attempt = failures
        self._is_final = is_final

    def is_final(self, error: BaseException) -> bool:
        return self._is_final(only_error(error))

    def holds_key(self, queue: str, key: str) -> bool:
        # ``has_succeeded`` describes only one claim of the workflow, not how the workflow has ended.
        return (self.task.queue, self.task.key) == (queue, key)

    def _refuse(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise MisuseError("neither a step nor a middleware can change or enqueue its own workflow")

    store = add_follow_up = add_modification = _refuse

    def emit(self, chunk: object) -> None:
        current_step().emit(chunk)


def name_of_attempt(command: Command) -> str:
    """Return the label for a step's current attempt, as it appears in the workflow's error message."""
    return f"step {command.number} (attempt {command.tries.failures + 1})"


class Attempt:
    """One attempt of a step, which starts as soon as it is created.

    The callback ``on_end`` receives the outcome. It is called once the step's function has ended or been abandoned, and
    the function's output has been stored.

    A function that still runs ``STUCK_S`` after its interruption is reported to the worker as stuck.
    """

    def __init__(
        self,
        environment: StepEnvironment,
        command: Command,
        output: Output,
        on_end: Callable[[wire.Event], None],
    ) -> None:
        self._environment = environment
        self._command = command
        self._output = output
        self._step: StepCall = command.action
        self._variables = self._step.variables
        self._failures = command.tries.failures
        self._has_undo = command.undo is not None
        self._on_end: Callable[[wire.Event], None] | None = on_end
        self._call: InterruptibleCall | None = None  # set while a thread runs the function
        self._threads = AttemptThreads()
        self._state: _StepState | None = None
        self._encoded: tuple[wire.Done, int] | Exception | None = None  # set by ``_encode_early``
        self._is_undoing = False
        self._is_stopped = self.is_workflow_cancelled = self.is_stuck = False
        self._interruption: BaseException | None = None
        # The timer for the step's timeout. After an interruption, it is the timer that reports a stuck function.
        self._timer: asyncio.TimerHandle | None = None
        self._loop = environment.services.threads.loop
        self._work: asyncio.Task[wire.Event] | None = self._loop.create_task(self._run())
        self._work.add_done_callback(self._on_work_done)
        if shared := environment.services.shared:
            shared.add_steps(1)
        self._shared = None
        self._lines = attempt_log.get().lines
        if command.row.undoes and self._lines and not self._lines.pinned:
            self._lines.pin()
        err = environment.context.task.err
        if err.startswith(NO_ROOM) and name_of_attempt(command) in err:
            # This attempt has run in an earlier claim, but a full store refused its result. Count it as failed.
            self._interrupt(NoRoomError(f"{NO_ROOM} {command.row.name}", delay=0))
        elif timeout_s := self._step.config.timeout_s:
            error = TimeoutError(f"{command.row.name} timed out after {timeout_s:g} s")
            self._timer = self._loop.call_later(timeout_s, self._interrupt, error)
            task = environment.context.task
            self._shared = environment.services.shared
            which = f"attempt {command.tries.failures + 1} of step {command.number} has blocked its worker"
            self._limit = Limit(task.id, task.claims, timeout_s, "step", which)
            if which in task.err:
                # The task's error shows that this attempt has run before, and blocked its worker until the supervisor
                # killed that worker. So fail the attempt as timed out instead of repeating it.
                self._interrupt(error)

    def stop(self) -> None:
        """Interrupt the function. If it returns a result nevertheless, the step succeeds."""
        self._is_stopped = True
        self._interrupt(FunctionStopped("the step was cancelled"))

    def abandon(self) -> None:
        """End the attempt with the error that interrupted it, without waiting for the stuck function."""
        assert self._interruption is not None
        if self._work is not None:
            self._end(self._event_for(self._interruption))

    def _interrupt(self, reason: BaseException) -> None:
        if self._interruption is not None or self._work is None or self._work.done():
            return
        self._interruption = reason
        self._threads.is_interrupted = True
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(STUCK_S, self._report_stuck)
        if self._call is None:
            self._work.cancel()
        else:
            self._call.interrupt(reason)

    def _report_stuck(self) -> None:
        services = self._environment.services
        task = self._environment.context.task
        self.is_stuck = True
        services.on_stuck(f"the step {self._command.row.name} of task {task.id}")
        services.notify()

    def _on_work_done(self, work: asyncio.Task[wire.Event]) -> None:
        if shared := self._environment.services.shared:
            shared.add_steps(-1)
        # Free the step's values at once by breaking a reference cycle: this attempt refers to its asyncio task, whose
        # context variables refer back to this attempt.
        self._work = self._encoded = None
        # The asyncio task ``work`` ends as cancelled only if it never started. Once started, it catches the step's
        # CancelledError, and returns an event.
        is_unstarted = work.cancelled()
        self._end(self._event_for(asyncio.CancelledError()) if is_unstarted else work.result())
        # Drop the command, so that its result can be freed. This attempt itself may stay in memory for long: timers and
        # connections that the step has created still refer to it through context variables.
        del self._command

    def _end(self, event: wire.Event) -> None:
        if self._timer is not None:
            self._timer.cancel()
        on_end, self._on_end = self._on_end, None
        if on_end is None:
            return
        if (flushed := self._output.close()) is None:
            on_end(self._with_change(event))
        else:
            flushed.add_done_callback(
                lambda _: on_end(self._with_change(self._unless_output_is_lost(event)))
            )

    def _unless_output_is_lost(self, event: wire.Event) -> wire.Event:
        error = self._output.error
        if error is None or not isinstance(event, wire.Done):
            return event
        return wire.Failed(event.number, store_error(error))

    def _with_change(self, event: wire.Event) -> wire.Event:
        """Add the variable of the body that the step has changed. Its work is done, so only a replay stops for that."""
        if self._variables is not None and isinstance(event, wire.Done | wire.Failed):
            event.changed = self._variables.changed
        return event

    def _is_cancelled(self) -> bool:
        return self.is_workflow_cancelled or self._interruption is not None

    def _emit(self, chunk: object) -> None:
        if self.is_workflow_cancelled and not self._has_undo:
            # Raise ``Snooze``, which ends this attempt and postpones the step. The workflow's cancellation can then
            # proceed, because it waits for running steps but not for postponed ones.
            raise Snooze(CANCELLED_PAUSE)
        self._output.emit(encode_chunk(chunk))

    async def _run(self) -> wire.Event:
        task = self._environment.context.task
        command = self._command
        active_run.set(self)
        # Make log records show the attempt number of the step, rather than that of the workflow.
        running_task.set(replace(task, attempt=command.tries.failures))
        running_step.set(
            CurrentStep(
                command.key,
                command.tries.failures,
                command.row.name,
                task.id,
                task.group,
                self._emit,
                self._is_cancelled,
            )
        )
        call = self._call_async if self._step.is_async else self._call_in_thread
        note_change = self._variables and self._variables.watch()
        try:
            result = await self._threads.await_(
                self._shared.call_async(self._limit, call) if self._shared else call()
            )
        except BaseException as error:  # noqa: BLE001 - every failure becomes an event
            return self._event_for(only_error(error))
        finally:
            if note_change is not None:
                note_change()
            if self._step.check_arguments is not None:
                self._step.check_arguments()
        try:
            done, size_bytes = await self._encoded_result(result)
            await self._check_size(size_bytes)
        except Exception as error:  # noqa: BLE001 - a retry would repeat the work, and fail here again
            error.add_note(f"the step {command.row.name} has run, but its result cannot be stored")
            if command.prepare_undo is None:
                if command.undo is not None:
                    error.add_note("its undo has not run, because that job needs a stored result")
                return self._failed(error)
            problem = await self._undo_now(command.prepare_undo, result)
            error.add_note(problem or "its undo has run")
            return self._failed(error, was_undone=not problem)
        return done

    def _encode_early(self, result: object) -> None:
        """Encode a step's result while the middlewares are still active.

        The result's validators may need the context that the middlewares have set up.

        An encoding error is held in ``_encoded``, and raised only after the middlewares have exited. Otherwise a
        middleware might see the error and roll back the step's work. Only the step's undo function should reverse that
        work.
        """
        if not (self._is_undoing or isawaitable(result)):
            try:
                self._encoded = self._encode(result)
            except Exception as error:  # noqa: BLE001 - ``_encoded_result`` raises it
                self._encoded = error

    async def _encoded_result(self, result: object) -> tuple[wire.Done, int]:
        if isinstance(self._encoded, Exception):
            raise self._encoded
        return self._encoded or await encode_without_blocking(self._encode, result)

    def _encode(self, result: object) -> tuple[wire.Done, int]:
        """Return the journal event for a step's result, and the encoded size of the result and its metadata."""
        _, meta = stored = self._step.codec.encode_result(result)
        calls = calls_of(self._environment.services.client)
        max_bytes = calls.max_value_bytes
        text = to_raw(json_or_text(stored), max_bytes)
        meta_bytes = len(to_raw(meta, max_bytes)) if meta else 0
        if (copy := copy_from_trial(stored)) is not None:
            self._command.known_result = text, copy
        done = wire.Done(self._command.number, text, meta or None)
        check_validated_size(self._step.codec, done, calls.node_limits.value_bytes)
        return done, len(text) + meta_bytes

    async def _check_size(self, size_bytes: int) -> None:
        """Raise ``TooLarge`` if the node would refuse a result."""
        # Every node accepts results up to ``MAX_PAYLOAD_BYTES``, so ask for the node's limit only above that size.
        if size_bytes > wire.MAX_PAYLOAD_BYTES:
            calls = calls_of(self._environment.services.client)
            # Ignore a cancellation, because the function has already succeeded.
            with suppress(asyncio.CancelledError):
                await calls.learn_limits()
            check_size(size_bytes, calls.node_limits.value_bytes)

    async def _undo_now(self, prepare: Callable[[Any], StepCall], result: object) -> str:
        """Undo a step because its result cannot be stored. The undo runs with retries.

        Return "" on success, or the reason why the undo finally failed.
        """
        failures = 0
        key = f"{self._command.key}.undo"
        self._shared = None
        self._is_undoing = True
        while True:
            try:
                self._step = prepare(result)
                running_step.set(dataclasses.replace(current_step(), key=key, attempt=failures))
                await self._call_undo()
            except BaseException as error:  # noqa: BLE001 - every failure becomes a note
                if self._interruption is not None or self._step.is_final(
                    only_error(error), failures
                ):
                    return f"its undo has failed, and will not run again: {headline(error)}"
            else:
                return ""
            try:
                # Sleep in real time rather than by the worker's clock, because a step's timeout also uses real time.
                await asyncio.sleep(self._backoff_s(failures))
            except asyncio.CancelledError:
                return "its undo was interrupted, and will not run again"
            failures += 1

    async def _call_undo(self) -> None:
        """Call the undo function, which ``_undo_now`` has put into ``self._step``.

        The undo's timeout replaces the timeout of the original step.
        """
        self._call = None
        if self._timer is not None and self._interruption is None:
            self._timer.cancel()
        if (timeout_s := self._step.config.timeout_s) and self._interruption is None:
            error = TimeoutError(f"the undo of {self._command.row.name} timed out")
            self._timer = self._loop.call_later(timeout_s, self._interrupt, error)
        try:
            await self._threads.await_(
                self._call_async() if self._step.is_async else self._call_in_thread()
            )
        finally:
            self._call = None
            if self._timer is not None and self._interruption is None:
                self._timer.cancel()

    def _backoff_s(self, failures: int) -> float:
        return (self._step.config.backoff or backoff_of(RETRY_S)).delay_s(failures)

    def state(self) -> RunState:
        """Return the job state of the step's workflow.

        Middlewares need it, and so do calls of ``enqueue`` or ``result`` inside the step.
        """
        if self._state is None:
            self._state = _StepState(self._environment, self._failures, self._is_final)
        return self._state

    def current_job(self) -> NoReturn:
        """Raise MisuseError, because ``current_job()`` is not available in a step.

        Calls such as ``current_job().then`` take effect when a job commits, and a step has no such commit.
        """
        raise MisuseError("a step has no current_job(): use current_step()")

    def current_jobs(self) -> NoReturn:
        self.current_job()

    def states(self) -> list[RunState]:
        return [self.state()]

    async def _call_async(self, returned: Awaitable[Any] | None = None) -> Any:
        """Await the step inside the middlewares.

        ``returned`` is the awaitable that a ``def`` step, such as ``lambda: fetch(url)``, has returned.
        """
        call = self._step.call if returned is None else lambda: returned
        if not self._environment.middlewares:
            return await call()
        async with around_async(CurrentJob(self.state()), self._environment.middlewares):
            try:
                result = await call()
            except asyncio.CancelledError as error:
                # If a timeout has caused the cancellation, raise the TimeoutError, so that the middlewares see it.
                is_timeout = isinstance(self._interruption, TimeoutError)
                raise (self._interruption or error) if is_timeout else error from None
            await encode_without_blocking(self._encode_early, result)
            return result

    async def _call_in_thread(self) -> Any:
        call = self._call = InterruptibleCall()
        middlewares = self._environment.middlewares

        def run() -> Any:
            if not middlewares:
                return call.run(self._step.call)
            with around(CurrentJob(self.state()), middlewares):
                result = call.run(self._step.call)
                self._encode_early(result)
                return result

        watched = partial(self._shared.call_in_thread, self._limit, run) if self._shared else run
        result = await self._environment.services.threads.start(
            watched, None, self._command.row.name
        )
        self._call = None
        if not isawaitable(result):
            return result
        if self._interruption is not None and self._work is not None:
            self._work.cancel()
        return await self._call_async(result)

    def _is_final(self, error: BaseException) -> bool:
        # A timeout is retried even if it is not in ``retry_on``.
        if isinstance(self._interruption, TimeoutError):
            return 0 < self._step.config.attempts <= self._failures + 1
        return self._step.is_final(error, self._failures)

    def _event_for(self, error: BaseException) -> wire.Event:
        number = self._command.number
        failures = self._failures
        if self._is_stopped:
            return wire.Stopped(number)
        if self._interruption is not None:
            error = self._interruption
        elif not isinstance(error, Exception):
            error = RuntimeError(f"the step raised {error!r}")
        if self._is_final(error):
            return self._failed(error)
        if isinstance(error, Snooze):
            if reason := snooze_reason(error):
                about = (self._environment.context.task, self._command.row.name)
                self._loop.call_soon(log_snoozed_step, *about, reason, error.delay_ms)
            return wire.Retry(number, error.delay_ms, snooze_reason=reason)
        pause_ms = error.delay_ms if isinstance(error, RetryError) else None
        if pause_ms is None:
            pause_ms = round(self._backoff_s(failures) * 1_000)
        self._log_failure(error, pause_ms)
        return wire.Retry(number, pause_ms, headline(error)[:MAX_RETRY_ERROR_CHARS])

    def _failed(self, error: BaseException, *, was_undone: bool = False) -> wire.Failed:
        self._log_failure(error, None)
        if self._lines and not self._command.row.undoes:
            self._lines.pin()
        return wire.Failed(self._command.number, store_error(error), was_undone=was_undone)

    def _log_failure(self, error: BaseException, pause_ms: int | None) -> None:
        # An attempt that was abandoned as stuck has already ended and logged its failure. Do not log a second time.
        if self._on_end is not None:
            task = self._environment.context.task
            command = self._command
            # A logging filter may raise an exception. Log in a callback, so that the attempt ends even then.
            self._loop.call_soon(
                log_failed_step, task, command.row.name, error, command.tries.failures + 1, pause_ms
            )
