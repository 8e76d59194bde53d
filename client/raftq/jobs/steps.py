"""Run the steps of a job: store the result of each step in the job's task, and replay it in later runs.

Each run of a job starts at the top of its function. For each step that the function calls, this module looks for the
*row* that an earlier run has stored, and returns the result from there. Sequential steps must come in the stored order;
a different call means that the code has changed. A step is *concurrent* (``beside`` in its row) if it is called from
another asyncio task or thread. Such steps can come in any order, so they are matched by their call, and equal calls by
the order in which they start.

Every kind of step (``call``, ``sleep``, ``map``, ``wait_for``) does the same three things:

1. ``_match_row`` looks for its row.
2. If there is none, or the row still waits, ``_run_step`` runs an *action*, such as ``_call_and_store``. An action
   returns the row, or else the reason to end the run, as an exception object.
3. The step returns the result in the row.

A run ends early if the job has to wait, or if a step has failed and can be retried. The reason is not raised in the
function, because the function could catch it. Instead, ``_end_run`` records the reason and raises ``FunctionStopped``,
which ``except Exception`` does not catch; so does each further step. Whatever the function then raises is
suppressed, and ``raise_end_reason`` raises the actual reason for the worker.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import partial
from inspect import isawaitable, iscoroutine
from queue import SimpleQueue
from secrets import token_hex
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

import msgspec

from raftq.client import AsyncClient
from raftq.errors import DependencyError, RaftqError
from raftq.jobs import job_state, parts, questions
from raftq.jobs.arguments import Result
from raftq.jobs.calls import format_call
from raftq.jobs.changed_code import unfit_error
from raftq.jobs.current import Reject
from raftq.jobs.functions import AsyncFunction, JobFunction
from raftq.jobs.questions import KEPT_MS
from raftq.jobs.step_rows import CANCELLED_ERROR, Step, StepRows
from raftq.jobs.step_waits import collect_answer, collect_results, combine_reasons, is_wait
from raftq.jobs.time_zones import with_zones
from raftq.wire.durations import Duration, duration_ms
from raftq.worker.handlers import Context
from raftq.worker.interrupts import FunctionStopped
from raftq.worker.retry_policy import Later, format_error, only_error

if TYPE_CHECKING:
    from raftq.jobs.current import CurrentJob

T = TypeVar("T")

STEPS_MAX: Final = 1_000  # steps per job; limited because each step rewrites all rows
BYTES_MAX: Final = 256 * 1024  # the size of all rows of a job together, as JSON
# How many iterations of the event loop the function gets to reach its next step. This is an estimate: each level of
# ``gather`` or ``TaskGroup`` needs a few.
LOOP_ITERATIONS: Final = 10
_ORIGIN_BYTES: Final = 6  # of the random text from which map derives the ids of its parts

_is_in_step: Final = ContextVar("raftq_is_in_step", default=False)


class StepFailed(Reject):
    """A step has used up its attempts. Each later run of the job gets this error from the same step.

    Catch it to undo earlier steps. Otherwise the job moves to the error queue, and retries the step when you requeue
    it.
    """

    def __init__(self, step: Step) -> None:
        super().__init__(f"{step.call} has failed: {step.error}")
        self.step = step


class Steps:
    """The steps of one run of a job."""

    job: "CurrentJob"  # set only from ``open`` to ``close``, because the job refers to this object too

    def __init__(
        self, job: "CurrentJob", function: JobFunction[..., Any], context: Context
    ) -> None:
        self.function = function
        self.context = context
        self._is_async = isinstance(function, AsyncFunction)
        self._rows = StepRows(job.header.get(job_state.STEPS, ()))
        self._rows_bytes = len(msgspec.json.encode(self._rows.all))  # grows with each ``store``
        self.now_ms = job.task.modified
        """The cluster's time, as of the claim or the last pause."""
        self._main_caller: object = None
        """The asyncio task, or the id of the thread, that runs the job's function itself."""
        self._running: set[Any] = set()
        """One entry for each step in progress: a future in an ``async def`` job, otherwise a placeholder."""
        self._end_reasons: list[Exception] = []
        """The reasons to end this run early. Concurrent steps can each add one; ``close`` combines them."""
        self._pause_row: Step | None = None  # the row of the latest sleep that ends this run
        self._cached_codec: tuple[object, Result] | None = None
        self._is_open = False  # while it is false, a step raises FunctionStopped

    def open(self, job: "CurrentJob", main_caller: object) -> None:
        """Allow steps, because the function runs."""
        self.job = job
        self._main_caller = main_caller
        self._is_open = True

    def close(self, error: BaseException | None) -> bool:
        """Record that the function has returned, or raised ``error``. Return whether a step has ended the run."""
        self._is_open = False
        if isinstance(failure := only_error(error), StepFailed) and failure.step in self._rows.all:
            self._drop_failed_step(failure.step)
        if self._end_reasons:
            self._end_reasons = [self._final_reason()]
        # These references would keep the job's locals alive.
        self._main_caller = None
        self._cached_codec = None
        del self.job
        return bool(self._end_reasons)

    def raise_end_reason(self) -> None:
        """Raise the reason why the run has ended early, if it has."""
        if self._end_reasons:
            (reason,) = self._end_reasons
            self._end_reasons.clear()
            try:
                raise reason
            finally:
                del reason  # avoid a reference cycle through the traceback

    def _drop_failed_step(self, step: Step) -> None:
        """Drop the row of a step whose failure has ended the job, so that a requeued job retries the step."""
        rows = self._rows.all
        position = rows.index(step)
        # Drop the later sequential steps too, because they are the function's reaction to the failure.
        rows[position:] = [row for row in rows[position + 1 :] if row.beside]
        self.job.store(job_state.STEPS, rows)

    def _final_reason(self) -> Exception:
        """Combine the reasons to end the run. If the job only waits, attach the value with all rows."""
        reason = combine_reasons(self._end_reasons)
        if is_wait(reason) and self._rows.all:
            if self._pause_row is not None:
                self._pause_row.is_alone = len(self._end_reasons) == 1
            reason.value = self.job.set_field(job_state.STEPS, self._rows.all)
        return reason

    # --- the kinds of steps -------------------------------------------------------------------

    def run_sync(self, step: Any) -> Any:
        """Run the coroutine of a step synchronously, for a ``def`` job. In such a job it blocks and never suspends."""
        if self._is_async:
            step.close()
            raise Reject(
                f"{self.function.name} is an async def: write await job.astep(…), asleep(…)"
            )
        try:
            step.send(None)
        except StopIteration as stop:
            return stop.value
        raise RuntimeError("a step of a def function has waited in an event loop")

    async def call(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Call a function unless an earlier run has done so. Either way, return the result as decoded from JSON.

        The function of the job can cancel a step, usually by a timeout. In later runs, a sequential step then times
        out at once, so that the function takes the same path. A concurrent one runs again, because the cause may not
        have been a timeout: a ``TaskGroup`` also cancels its tasks if one of them fails.
        """
        call = format_call(function, args, kwargs)
        number = self._rows.assign_number(call) if self._is_concurrent() else None
        earlier_row = await self._match_row(call, number)
        codec = self._result_codec(function)
        if earlier_row is None or (earlier_row.error == CANCELLED_ERROR and earlier_row.beside):
            step = Step(call=call, number=number or 0)
            try:
                await self._run_step(
                    partial(self._call_and_store, step, function, args, kwargs, codec)
                )
            except asyncio.CancelledError:
                if not self._end_reasons:
                    self._rows.record_cancellation(
                        step, earlier_row, is_concurrent=self._is_concurrent()
                    )
                raise
        else:
            step = earlier_row
        if step.error == CANCELLED_ERROR:
            raise TimeoutError(f"{call} took too long in an earlier run")
        if step.error:
            raise StepFailed(step)
        return await self._decode_result(
            step, lambda: codec.decode_result(step.copy_result(), step.zones)
        )

    async def sleep(self, duration: Duration) -> None:
        """Suspend the job until the pause is over. Within ``app.inline()``, return at once."""
        call = format_call(self.sleep, (duration,), {})
        step = await self._match_row(call)
        if step is None:
            step = await self._run_step(
                partial(self._add_pause, Step(call=call), duration_ms(duration))
            )
        elif step.is_alone and not self.context.is_worker_stopping:
            # The job waited only for this pause and runs again, so the pause is over or was cut short on purpose. That
            # is not so in :mod:`raftq.jobs.replay`, which runs jobs at any time, as a stopping worker.
            step.until = 0
        if step.until > self.now_ms and self.function.app.inline_runner is None:
            self._pause_row = step
            await self._end_run(Later((step.until - self.now_ms) / 1_000))

    async def map(self, function: object, items: list[Any]) -> list[Any]:
        """Enqueue a job for each item, suspend this job until all have ended, and return their results."""
        if not isinstance(function, JobFunction):
            name = getattr(function, "__name__", repr(function))
            raise Reject(f"map runs jobs: write @app.job above {name}")
        call = format_call(self.map, (function.name, items), {})
        step = await self._match_row(call)
        if step is None:
            if len(items) > parts.PARTS_MAX:
                await self._end_run(
                    Reject(f"map takes at most {parts.PARTS_MAX:,} items, not {len(items):,}")
                )
            origin = token_hex(_ORIGIN_BYTES)
            new = Step(call=call, parts=origin, count=len(items), until=self.now_ms + KEPT_MS)
            step = await self._run_step(partial(self.store, new))
        if step.until:  # 0 once the results are stored in the row
            await self._run_step(partial(collect_results, self, step, function, items))
        decode = function.arguments.decode_result
        results = await self._decode_result(step, lambda: list(map(decode, step.copy_result())))
        zoned_results: list[Any] = with_zones(results, "result", step.zones)
        return zoned_results

    async def wait_for(self, name: str, timeout: Duration | None) -> Any:  # noqa: ASYNC109 - days
        """Suspend the job until a question is answered or times out. Return the answer, or None."""
        call = questions.call_of(questions.check_name(name))
        step = await self._match_row(call)
        if step is None:
            if any(other.call == call for other in self._rows.all):
                await self._end_run(
                    Reject(f"{call} is called twice: give each question its own name")
                )
            wait_ms = KEPT_MS if timeout is None else duration_ms(timeout)
            step = await self._run_step(partial(self._add_pause, Step(call=call), wait_ms))
        if step.until:  # 0 once the answer is stored in the row
            await self._run_step(partial(collect_answer, self, step, name))
        return step.copy_result()

    async def _add_pause(self, step: Step, pause_ms: int) -> Step:
        """Add the row of a pause, with its end time. It is stored when the job is released, or with the next step."""
        self.now_ms = await self.request(lambda client: client.time())
        step.until = self.now_ms + pause_ms
        with self._rows.lock:
            self._add(step)
        return step

    # --- replaying stored steps ---------------------------------------------------------------

    async def _match_row(self, call: str, number: int | None = None) -> Step | None:
        """Return the row that an earlier run has stored for this call, or None if the step has to run now."""
        if not self._is_open:
            raise FunctionStopped("a job has steps only while its function runs")
        if _is_in_step.get():
            raise Reject(f"{call} is called in another step: a step cannot have steps")
        is_concurrent = self._is_concurrent()
        if row := self._rows.pop_match(call, number, is_concurrent=is_concurrent):
            return row
        # An earlier run has stored a later step without making this call, so the code has changed. A concurrent call
        # may just have had no result yet in that run.
        if self._rows.next_sequential() and (not is_concurrent or await self._is_new_in_code()):
            mismatch = TypeError(self._rows.describe_mismatch(call))
            await self._end_run(self._unfit_error(mismatch))
        if len(self._rows.all) >= STEPS_MAX:
            await self._end_run(
                Reject(f"a job can have {STEPS_MAX:,} steps at most: continue with job.then(…)")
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
        """Return whether a concurrent call that has no row was added to the code since an earlier run.

        It was, if that run stored the next sequential row while no step was unfinished: the call would have a row then.
        """
        # The event loop may start this call before the function has reached rows that preceded the call in the earlier
        # run. So let the function pass those rows first.
        if self._is_async:
            for _ in range(LOOP_ITERATIONS):
                await asyncio.sleep(0)
        following = self._rows.next_sequential()
        return following is not None and not following.overtakes

    async def _decode_result(self, step: Step, read: Callable[[], Any]) -> Any:
        """Decode a stored result. If it no longer matches the type hint, end the run, because the code has changed."""
        try:
            return read()
        except TypeError as error:
            return await self._end_run(self._unfit_error(TypeError(f"{step.call}: {error}")))

    def _unfit_error(self, error: TypeError) -> Exception:
        """Return the exception that ends the run because the code has changed."""
        is_inline = self.function.app.inline_runner is not None
        return error if is_inline else unfit_error(self.job, self.function, error)

    # --- running and storing new steps --------------------------------------------------------

    async def _run_step(self, action: Callable[[], Coroutine[Any, Any, Step | Exception]]) -> Step:
        """Run a new step, and end the run if it returns an exception. An async run waits for this step to finish."""
        if self.context.is_worker_stopping:
            await self._end_run(Later(0))
        if self.context.lost.is_set():  # the run was told to stop; start nothing new
            raise FunctionStopped("this run of the job is over")
        running = asyncio.get_running_loop().create_future() if self._is_async else object()
        self._running.add(running)
        try:
            outcome = await action()
        except RaftqError as error:  # the function must not mistake this for a failed step
            # ``questions.close`` conflicts with an answer that arrives at the timeout. The next run reads that answer.
            is_race = isinstance(error, DependencyError)
            outcome = Later(1) if is_race or error.retryable else error
        finally:
            self._running.discard(running)
            if isinstance(running, asyncio.Future):
                running.set_result(None)
        if isinstance(outcome, Exception):
            await self._end_run(outcome)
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
        rules = (function.rules,) if isinstance(function, JobFunction) else ()
        token = _is_in_step.set(True)
        try:
            returned = function(*args, **kwargs)
            if iscoroutine(returned) and not self._is_async:
                returned.close()
                return Reject(f"{step.call} is an async def: make {self.job.name} one, too")
            if isawaitable(returned):
                returned = await returned
        except Exception as error:  # noqa: BLE001 - the user's function may raise anything
            if not self.job.is_final(error, *rules):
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
        if self._rows_bytes + size_bytes > BYTES_MAX:
            return Reject(
                f"{step.call} has run, but the results of all steps are larger than {BYTES_MAX // 1024} KiB together:"
                " store large ones elsewhere, and return where they are"
            )
        self._rows_bytes += size_bytes
        error = await self._write(step)
        if isinstance(error, RaftqError):
            self._rows.all.remove(step)
            return Reject(f"{step.call} has run, but its result cannot be stored: {error}")
        if error is not None:
            raise error
        self.job.reset_failures()
        return step

    async def _write(self, step: Step) -> BaseException | None:
        """Write the job's value with ``step`` added, and wait for the outcome. Return the error, or None."""
        if not self._is_async:
            errors: SimpleQueue[BaseException | None] = SimpleQueue()
            with self._rows.lock:
                self.context.store_value(self._value_with(step), errors.put)
            return errors.get()
        written: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()

        def on_stored(error: BaseException | None) -> None:
            if not written.cancelled():
                written.set_result(error)

        self.context.store_value(self._value_with(step), on_stored)
        return await written

    def _value_with(self, step: Step) -> dict[str, Any]:
        self._add(step)
        return self.job.set_field(job_state.STEPS, self._rows.all)

    def _add(self, step: Step) -> None:
        """Append the row of a step. It *overtakes* if another step has no result yet: it runs, or has ended the run."""
        overtakes = len(self._running) > 1 or bool(self._end_reasons)
        self._rows.add(step, is_concurrent=self._is_concurrent(), overtakes=overtakes)

    async def request(self, start: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Call the cluster with the app's client. In a ``def`` job, this blocks the thread."""
        app = self.function.app
        return await app.aask(start) if self._is_async else app.ask(start)

    async def _end_run(self, reason: Exception) -> NoReturn:
        """Record a reason to end the run, and stop the caller with ``FunctionStopped``.

        After a failure, no further step starts. After a pause, the other asyncio tasks or threads get as far as they
        can: steps may start until no task has one running, or until the function's own thread pauses.
        """
        self._end_reasons.append(reason)
        if not isinstance(reason, Later):
            self._is_open = False
        if self._is_async:  # wait, because the exception could cancel the running steps
            await self._wait_for_concurrent_steps()
        is_side_thread = not self._is_async and self._is_concurrent()
        if not is_side_thread:
            self._is_open = False
        raise FunctionStopped("this run of the job is over")

    async def _wait_for_concurrent_steps(self) -> None:
        """Wait until no step has been running for ``LOOP_ITERATIONS`` iterations of the event loop in a row."""
        iterations_left = LOOP_ITERATIONS
        while iterations_left:
            if self._running:
                await asyncio.wait(self._running)
                iterations_left = LOOP_ITERATIONS
            await asyncio.sleep(0)
            iterations_left -= 1

    def _is_concurrent(self) -> bool:
        """Return whether the caller is in another asyncio task or thread than the job's function."""
        return current_caller(self.function) != self._main_caller


def current_caller(function: JobFunction[..., Any]) -> object:
    """Return the current asyncio task if a job's function is an ``async def``, and otherwise the id of the thread."""
    return asyncio.current_task() if isinstance(function, AsyncFunction) else get_ident()
