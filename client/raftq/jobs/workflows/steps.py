"""Run the steps of a job: store the result of each step in the job's task, and return it from there in later runs.

    def order(number):
        job = current_job()
        job.step(charge, number)  # run 1 calls ``charge``, and stores the result; run 2 only reads it
        job.sleep("3d")           # run 1 ends here; run 2 passes
        job.step(ship, number)

Each run starts at the top of the function. What is stored of a step is its *row*. A step is *concurrent* if it is
called from another asyncio task or thread than the function, and *sequential* otherwise.
:mod:`raftq.jobs.workflows.history` says how each of the two finds its row.

Every kind of step (``call``, ``sleep``, ``map``, ``wait_for``) does the same three things:

1. ``_match_row`` looks for its row.
2. If there is none, or the row has no result yet, ``_run_step`` runs an *action*, such as ``_call_and_store``. An
   action returns the row, or else a reason to end the run, as an exception object.
3. The step returns the result in the row.

A step ends the run if the job has to wait, needs a retry, exceeds a limit, or no longer fits the code. The function
must not catch that, so the step calls ``RunControl.end``, which never returns. Only two things are raised in the
function itself: the stored failure of a step, and wrong use of a method, such as a step inside a step.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextvars import ContextVar
from functools import partial
from inspect import isawaitable, iscoroutine
from queue import SimpleQueue
from secrets import token_hex
from threading import get_ident
from typing import Any, Final, TypeVar

import msgspec

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import arun_on, run_on
from raftq.errors import DependencyError, RaftqError
from raftq.jobs import job_state
from raftq.jobs.definition import inline_runner
from raftq.jobs.functions import AsyncFunction, JobFunction
from raftq.jobs.incompatible import incompatible_error
from raftq.jobs.run_state import RunState
from raftq.jobs.serialization.arguments import Result
from raftq.jobs.serialization.round_trip import with_zones
from raftq.jobs.workflows import children, signals
from raftq.jobs.workflows.calls import format_call
from raftq.jobs.workflows.history import CANCELLED_ERROR, Step, StepRows
from raftq.jobs.workflows.step_control import LOOP_ITERATIONS, RunControl, combine_reasons, is_wait
from raftq.jobs.workflows.step_waits import collect_results, collect_signal
from raftq.model.tasks import Task
from raftq.wire.durations import Duration, duration_ms
from raftq.worker.error_text import format_error
from raftq.worker.exceptions import Reject, Snooze, only_error
from raftq.worker.handlers import Context
from raftq.worker.interrupts import FunctionStopped

T = TypeVar("T")

MAX_STEPS: Final = 1_000  # steps per job; limited because each step rewrites all rows
MAX_BYTES: Final = 256 * 1024  # the size of all rows of a job together, as JSON
_NO_TIMEOUT_MS: Final = signals.KEPT_MS  # a year; stands for "without a timeout"
_ORIGIN_BYTES: Final = 6  # of the random text from which map derives the ids of its child jobs

_is_in_step: Final = ContextVar("raftq_is_in_step", default=False)


class StepFailed(Reject):
    """A step has used up its attempts. Each later run of the job gets this error from the same step.

    Catch it to undo earlier steps. Otherwise the job moves to the dead-letter queue, and retries the step when you
    requeue it.
    """

    def __init__(self, step: Step) -> None:
        super().__init__(f"{step.call} has failed: {step.error}")
        self.step = step


class ReplayContext(Context):
    """The context of a replay check, in which no new step starts and no sleep is cut short."""

    def __init__(self, task: Task) -> None:
        super().__init__(task)
        self.is_worker_stopping = True  # makes ``Steps._run_step`` end the run at a new step


class Steps:
    """The steps of one run of a job.

    :class:`raftq.jobs.runs.Run` calls ``open`` before the job's function, and ``close`` and ``raise_end_reason`` after
    it.
    """

    job: RunState  # set only from ``open`` to ``close``, to avoid a lasting reference cycle

    def __init__(
        self,
        function: JobFunction[..., Any],
        task: Task,
        context: Context,
        header: Mapping[str, Any],
    ) -> None:
        self.function = function
        self.context = context
        self._is_async = isinstance(function, AsyncFunction)
        self._rows = StepRows(header.get(job_state.STEPS, ()))
        # The size of the rows as JSON. It grows with each ``store``.
        self._rows_bytes = len(msgspec.json.encode(self._rows.all)) if self._rows.all else 0
        self.now_ms = task.modified
        """The cluster's time, as of the claim, or of the last new ``sleep`` or ``wait_for``."""
        self._control = RunControl(is_async=self._is_async)
        self._sleep_row: Step | None = None  # the row of the latest sleep that ends this run
        self._cached_codec: tuple[object, Result] | None = None

    def open(self, job: RunState, main_caller: object) -> None:
        """Allow steps. ``main_caller`` is the :func:`current_caller` of the job's function."""
        self.job = job
        self._control.main_caller = main_caller
        self._control.may_start_steps = True

    def close(self, error: BaseException | None) -> bool:
        """Record that the function has returned, or raised ``error``. Return whether a step has ended the run."""
        if self._control.main_caller is None:  # never opened
            return False
        self._control.may_start_steps = False
        if isinstance(failure := only_error(error), StepFailed) and failure.step in self._rows.all:
            self._rows.drop_failed(failure.step)  # so that a requeued job retries the step
            self.job.store(job_state.STEPS, self._rows.all)
        if self._control.end_reasons:
            self._control.end_reasons = [self._final_reason()]
        # These references would keep the job's locals alive.
        self._control.main_caller = None
        self._cached_codec = None
        del self.job
        return bool(self._control.end_reasons)

    def raise_end_reason(self) -> None:
        """Raise the reason why the run has ended early, if it has."""
        if self._control.end_reasons:
            (reason,) = self._control.end_reasons
            self._control.end_reasons.clear()
            try:
                raise reason
            finally:
                del reason  # avoid a reference cycle through the traceback

    def _final_reason(self) -> Exception:
        """Return the one reason to end the run that the worker gets."""
        reasons = self._control.end_reasons
        reason = combine_reasons(reasons)
        if is_wait(reason) and self._rows.all:
            if self._sleep_row is not None:
                self._sleep_row.is_alone = len(reasons) == 1  # for ``sleep`` in the next run
            # The worker writes this value as it releases the task. That stores the rows of the waiting steps.
            reason.value = self.job.set_field(job_state.STEPS, self._rows.all)
        return reason

    # --- the kinds of steps -------------------------------------------------------------------

    def run_sync(self, coroutine: Any) -> Any:
        """Run the coroutine of a step synchronously, for a ``def`` job. In such a job it blocks and never suspends."""
        if self._is_async:
            coroutine.close()
            raise Reject(
                f"{self.function.name} is an async def: write await job.astep(…), asleep(…)"
            )
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value
        raise RuntimeError("a step of a def function has waited in an event loop")

    async def call(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Call a function unless an earlier run has done so. Either way, return the result as decoded from JSON.

        If the job's function has cancelled the step in an earlier run, usually by a timeout, raise ``TimeoutError`` at
        once, so that the function takes the same path. Only a concurrent step runs again (``Step.must_run_again``).
        """
        call = format_call(function, args, kwargs)
        is_concurrent = self._control.is_concurrent()
        number = self._rows.assign_number(call) if is_concurrent else None
        step = await self._match_row(call, number)
        codec = self._result_codec(function)
        if step is None or step.must_run_again():
            new = Step(call=call, number=number or 0)
            try:
                step = await self._run_step(
                    partial(self._call_and_store, new, function, args, kwargs, codec)
                )
            except asyncio.CancelledError:
                # If the run is ending, that is what has cancelled the step, and not a decision of the function.
                if not self._control.end_reasons:
                    self._rows.record_cancellation(
                        new, is_concurrent=is_concurrent, was_cancelled_before=step is not None
                    )
                raise
        if step.error == CANCELLED_ERROR:
            raise TimeoutError(f"{call} took too long in an earlier run")
        if step.error:
            raise StepFailed(step)
        return await self._decode_result(
            step, lambda: codec.decode_result(step.copy_result(), step.zones)
        )

    async def sleep(self, duration: Duration) -> None:
        """Suspend the job for ``duration``. Within ``app.inline()``, return at once."""
        call = format_call(self.sleep, (duration,), {})
        step = await self._match_row(call)
        if step is None:
            step = await self._run_step(
                partial(self._add_waiting_row, Step(call=call), duration_ms(duration))
            )
        elif step.is_alone and not isinstance(self.context, ReplayContext):
            # The job waited for nothing else, and a worker has claimed it. So the sleep is over, or someone has made
            # the task ready to cut it short.
            step.until = 0
        if step.until > self.now_ms and inline_runner(self.function.app) is None:
            self._sleep_row = step
            await self._control.end(Snooze((step.until - self.now_ms) / 1_000))

    async def map(self, function: object, items: list[Any]) -> list[Any]:
        """Enqueue a child job for each item, suspend this job until all have ended, and return their results."""
        if not isinstance(function, JobFunction):
            name = getattr(function, "__name__", repr(function))
            raise Reject(f"map runs jobs: write @app.job above {name}")
        call = format_call(self.map, (function.name, items), {})
        step = await self._match_row(call)
        if step is None:
            if len(items) > children.MAX_CHILDREN:
                await self._control.end(
                    Reject(f"map takes at most {children.MAX_CHILDREN:,} items, not {len(items):,}")
                )
            # Store the row first, so that a run after a crash derives the same ids and enqueues no child job twice.
            origin = token_hex(_ORIGIN_BYTES)
            until = self.now_ms + _NO_TIMEOUT_MS
            new = Step(call=call, parts=origin, count=len(items), until=until)
            step = await self._run_step(partial(self.store, new))
        if step.until:  # 0 once the results are stored in the row
            await self._run_step(partial(collect_results, self, step, function, items))
        decode = function.arguments.decode_result
        results = await self._decode_result(step, lambda: list(map(decode, step.copy_result())))
        zoned_results: list[Any] = with_zones(results, "result", step.zones)
        return zoned_results

    async def wait_for(self, name: str, timeout: Duration | None) -> Any:  # noqa: ASYNC109 - it outlasts the run
        """Suspend the job until a signal is answered or times out. Return the answer, or None."""
        call = signals.call_of(signals.check_name(name))
        step = await self._match_row(call)
        if step is None:
            if any(other.call == call for other in self._rows.all):
                await self._control.end(
                    Reject(f"{call} is called twice: give each signal its own name")
                )
            wait_ms = _NO_TIMEOUT_MS if timeout is None else duration_ms(timeout)
            step = await self._run_step(partial(self._add_waiting_row, Step(call=call), wait_ms))
        if step.until:  # 0 once the answer is stored in the row
            await self._run_step(partial(collect_signal, self, step, name))
        return step.copy_result()

    async def _add_waiting_row(self, step: Step, wait_ms: int) -> Step:
        """Add the row of a sleep or a signal. It is stored when the job is released, or with the next step."""
        self.now_ms = await self.request(lambda client: client.time())
        step.until = self.now_ms + wait_ms
        with self._rows.lock:
            self._add(step)
        return step

    # --- reading stored steps -----------------------------------------------------------------

    async def _match_row(self, call: str, number: int | None = None) -> Step | None:
        """Return the row that an earlier run has stored for this call, or None if the step has to run now."""
        if not self._control.may_start_steps:
            raise FunctionStopped("a job has steps only while its function runs")
        if _is_in_step.get():
            raise Reject(f"{call} is called in another step: a step cannot have steps")
        if row := self._rows.pop_match(call, number, is_concurrent=self._control.is_concurrent()):
            return row
        if self._rows.next_sequential() and await self._is_new_in_code():
            mismatch = TypeError(self._rows.describe_mismatch(call))
            await self._control.end(self._incompatible_error(mismatch))
        if len(self._rows.all) >= MAX_STEPS:
            await self._control.end(
                Reject(f"a job can have {MAX_STEPS:,} steps at most: continue with job.then(…)")
            )
        return None

    def _result_codec(self, function: Callable[..., Any]) -> Result:
        """Return the codec for a function's results. The last one is cached, because reading type hints is slow."""
        while isinstance(function, partial):
            function = function.func
        cached = self._cached_codec
        if cached is None or cached[0] is not function:
            cached = self._cached_codec = function, Result(function)
        return cached[1]

    async def _is_new_in_code(self) -> bool:
        """Return whether a call was added to the code, given that it has no row and a sequential row is unreached.

        For a sequential call, that is proof enough. A concurrent call may instead have been unfinished when that row
        was stored. Then the row has the flag ``Step.overtakes``.
        """
        if not self._control.is_concurrent():
            return True
        # The unreached row need not be of a later step. Give the job's function time to reach it first.
        if self._is_async:
            for _ in range(LOOP_ITERATIONS):
                await asyncio.sleep(0)
        later_row = self._rows.next_sequential()
        return later_row is not None and not later_row.overtakes

    async def _decode_result(self, step: Step, read: Callable[[], Any]) -> Any:
        """Decode a stored result. If it no longer matches the type hint, end the run, because the code has changed."""
        try:
            return read()
        except TypeError as error:
            return await self._control.end(
                self._incompatible_error(TypeError(f"{step.call}: {error}"))
            )

    def _incompatible_error(self, error: TypeError) -> Exception:
        """Return the exception that ends the run because the code has changed."""
        return incompatible_error(self.job, self.function, error)

    # --- running and storing new steps --------------------------------------------------------

    async def _run_step(self, action: Callable[[], Coroutine[Any, Any, Step | Exception]]) -> Step:
        """Run the action of a step, and return its row. If it returns an exception, end the run with that."""
        if self.context.is_worker_stopping:  # leave the rest to another worker, or end a trial run
            await self._control.end(Snooze(0))
        if self.context.lost.is_set():  # the run was told to stop; start nothing new
            raise FunctionStopped("this run of the job is over")
        running = self._control.begin_step()
        try:
            outcome = await action()
        except RaftqError as error:
            # A ``request`` of the action has failed. A conflict means that an answer has arrived just as its signal
            # timed out. The next run reads that answer.
            is_race = isinstance(error, DependencyError)
            outcome = Snooze(1) if is_race or error.retryable else error
        finally:
            self._control.finish_step(running)
        if isinstance(outcome, Exception):
            await self._control.end(outcome)
        return outcome

    async def _call_and_store(
        self,
        step: Step,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        codec: Result,
    ) -> Step | Exception:
        """Call a step's function and store its result or final error. Return an exception if the run has to end."""
        config = (function.config,) if isinstance(function, JobFunction) else ()
        token = _is_in_step.set(True)
        try:
            returned = function(*args, **kwargs)
            if iscoroutine(returned) and not self._is_async:
                returned.close()
                return Reject(f"{step.call} is an async def: make {self.job.name} one, too")
            if isawaitable(returned):
                returned = await returned
        except Exception as error:  # noqa: BLE001 - the user's function may raise anything
            if not self.job.is_final(error, *config):
                return error
            step.error = format_error(error)
            return await self.store(step)
        finally:
            _is_in_step.reset(token)
        if format_call(function, args, kwargs) != step.call:
            return Reject(
                f"{step.call} has changed its arguments. Later runs would not see that: return the new values instead"
            )
        try:
            step.result, step.zones = codec.encode_result(returned)
        except TypeError as error:
            return Reject(f"{step.call} has run, but {error}")
        return await self.store(step)

    async def store(self, step: Step) -> Step | Exception:
        """Store a step, and wait until a majority of the nodes has it. Return ``Reject`` if it cannot be stored."""
        size_bytes = len(msgspec.json.encode(step))
        if self._rows_bytes + size_bytes > MAX_BYTES:
            return Reject(
                f"{step.call} has run, but the results of all steps are larger than {MAX_BYTES // 1024} KiB together:"
                " store large ones elsewhere, and return where they are"
            )
        self._rows_bytes += size_bytes
        error = await self._add_and_write(step)
        if error is None:
            self.job.reset_failures()
            return step
        if isinstance(error, RaftqError):  # a final refusal, because the worker retries all others
            self._rows.remove(step)
            return Reject(f"{step.call} has run, but its result cannot be stored: {error}")
        raise error  # ``FunctionStopped``: the worker no longer holds the task, so it needs no reason

    async def _add_and_write(self, step: Step) -> BaseException | None:
        """Add the row of a step, and wait until the worker has written all rows. Return the error of that, or None."""

        def start(on_stored: Callable[[BaseException | None], None]) -> None:
            with self._rows.lock:
                self._add(step)
                value = self.job.set_field(job_state.STEPS, self._rows.all)
                self.context.store_value(value, on_stored)

        if not self._is_async:
            errors: SimpleQueue[BaseException | None] = SimpleQueue()
            start(errors.put)
            return errors.get()
        written: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        start(lambda error: None if written.cancelled() else written.set_result(error))
        return await written

    def _add(self, step: Step) -> None:
        """Add the row of a running step. The caller holds the lock of the rows."""
        overtakes = self._control.is_other_step_unfinished()
        self._rows.add(step, is_concurrent=self._control.is_concurrent(), overtakes=overtakes)

    async def request(self, start: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Call the cluster with the app's client. In a ``def`` job, this blocks the thread."""
        client = self.function.app.client
        return await arun_on(client, start) if self._is_async else run_on(client, start)


def current_caller(function: JobFunction[..., Any]) -> object:
    """Return the current asyncio task if a job's function is an ``async def``, and otherwise the id of the thread."""
    return asyncio.current_task() if isinstance(function, AsyncFunction) else get_ident()
