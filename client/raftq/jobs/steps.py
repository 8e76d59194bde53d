"""Run the steps of a job: store the result of each step in the job's task, and replay it in later runs.

Each run of a job starts at the top of its function. For each step that the function calls, this module looks for the
*row* that an earlier run has stored, and returns the result from there. Sequential steps must come in the stored order;
a different call means that the code has changed. A step is *concurrent* (``beside`` in its row) if it is called from
another asyncio task or thread. Such steps can come in any order, so they are matched by their call, and equal calls by
the order in which they start.

A run ends early if the job has to wait, or if a step has failed and can be retried. The function then gets
``FunctionStopped``, which ``except Exception`` does not catch, and gets it again from each further step. The worker
gets the actual reason.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from inspect import isawaitable, iscoroutine
from queue import SimpleQueue
from secrets import token_hex
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeGuard, TypeVar

import msgspec

from raftq.client import AsyncClient
from raftq.errors import DependencyError, RaftqError
from raftq.failed_tasks import modify_skipping_conflicts
from raftq.jobs import job_state, parts, questions
from raftq.jobs.arguments import Result
from raftq.jobs.calls import format_call, unwrapped
from raftq.jobs.changed_code import unfit_error
from raftq.jobs.current import Reject
from raftq.jobs.functions import AsyncFunction, JobFunction
from raftq.jobs.losses import with_zones
from raftq.jobs.questions import KEPT_MS
from raftq.jobs.step_rows import CANCELLED_ERROR, Step, StepRows
from raftq.tasks import Insert, Task
from raftq.wire.durations import Duration, duration_ms
from raftq.worker.handlers import Context, HandlerFunction
from raftq.worker.interrupts import FunctionStopped
from raftq.worker.retry_policy import Later, OtherCodeNeeded, Waits, format_error, only_error

if TYPE_CHECKING:
    from raftq.jobs.current import CurrentJob

T = TypeVar("T")

STEPS_MAX: Final = 1_000  # steps per job; limited because each step rewrites all rows
BYTES_MAX: Final = 256 * 1024  # the size of all rows of a job together, as JSON
# How many iterations of the event loop the function gets to start its next step after a concurrent step has ended.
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
    """The steps of one run of a job. The function runs inside this context manager."""

    def __init__(
        self, job: "CurrentJob", function: JobFunction[..., Any], context: Context
    ) -> None:
        self._job = job
        self._function = function
        self._context = context
        self._is_async = isinstance(function, AsyncFunction)
        self._rows = StepRows(job.header.get(job_state.STEPS, ()))
        self._now_ms = job.task.modified
        """The cluster's time, as of the claim or the last pause."""
        self._main_caller: object = None
        """The asyncio task, or the id of the thread, that runs the job's function itself."""
        self._running: set[Any] = set()
        """One entry for each step in progress: a future in an ``async def`` job, otherwise a placeholder."""
        self._end_reasons: list[Exception] = []
        """The reasons to end this run early. Concurrent steps can each add one."""
        self._pause_row: Step | None = None  # the row of the latest sleep that ends this run
        self._cached_codec: tuple[object, Result] | None = None
        self._is_over = False  # once true, each further step raises FunctionStopped

    def __enter__(self) -> None:
        self._job.steps = self
        self._main_caller = self._current_caller()

    def __exit__(self, _kind: object, exc: BaseException | None, _traceback: object) -> bool:
        self._is_over = True
        if isinstance(failure := only_error(exc), StepFailed) and failure.step in self._rows.all:
            rows = self._rows.all
            position = rows.index(failure.step)
            # Drop the failed step, so that a requeued job retries it. Drop the later sequential steps too, because they
            # are the function's reaction to the failure.
            rows[position:] = [row for row in rows[position + 1 :] if row.beside]
            self._job.store(job_state.STEPS, rows)
        if self._end_reasons:
            self._end_reasons = [self._final_reason()]
        # These references would keep the job's locals alive.
        self._main_caller = None
        self._cached_codec = None
        del self._job
        return bool(self._end_reasons)  # suppress the exception; see raise_end_reason

    def raise_end_reason(self) -> None:
        """Raise the reason why the run has ended early, if it has."""
        if self._end_reasons:
            (reason,) = self._end_reasons
            self._end_reasons.clear()
            try:
                raise reason
            finally:
                del reason  # avoid a reference cycle through the traceback

    def _final_reason(self) -> Exception:
        """Combine the reasons to end the run. If the job only pauses, attach the value with all rows."""
        reason = _combine_reasons(self._end_reasons)
        if _is_pause(reason) and self._rows.all:
            if self._pause_row is not None:
                self._pause_row.is_alone = len(self._end_reasons) == 1
            reason.value = self._job.value_with(job_state.STEPS, self._rows.all)
        return reason

    def run_sync(self, step: Any) -> Any:
        """Run the coroutine of a step synchronously, for a ``def`` job. In such a job it blocks and never suspends."""
        if self._is_async:
            step.close()
            raise Reject(f"{self._job.name} is an async def: write await job.astep(…), asleep(…)")
        try:
            step.send(None)
        except StopIteration as stop:
            return stop.value
        raise RuntimeError("a step of a def function has waited in an event loop")

    async def call(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Call a function unless an earlier run has done so. Either way, return the result as decoded from JSON."""
        call = format_call(function, args, kwargs)
        number = self._rows.assign_number(call) if self._is_concurrent() else None
        row = await self._match_row(call, number)
        step = row
        codec = self._result_codec(unwrapped(function))
        # A step that an earlier run has cancelled runs again if it is concurrent. A sequential one times out below.
        if step is None or (step.error == CANCELLED_ERROR and step.beside):
            step = Step(call=call, number=number or 0)
            try:
                await self._run_step(
                    partial(self._call_and_store, step, function, args, kwargs, codec)
                )
            except asyncio.CancelledError:
                if not self._end_reasons:
                    self._rows.record_cancellation(step, row, is_concurrent=self._is_concurrent())
                raise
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
        elif step.is_alone and not self._context.is_worker_stopping:
            # The job waited only for this pause and runs again, so the pause is over or was cut short on purpose.
            step.until = 0
        if step.until > self._now_ms and self._function.app.inline_runner is None:
            self._pause_row = step
            await self._end_run(Later((step.until - self._now_ms) / 1_000))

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
            new = Step(call=call, parts=origin, count=len(items), until=self._now_ms + KEPT_MS)
            step = await self._run_step(partial(self._store, new))
        if step.until:  # 0 once the results are stored in the row
            await self._run_step(partial(self._collect_results, step, function, items))
        decode = function.arguments.decode_result
        results = await self._decode_result(step, lambda: list(map(decode, step.copy_result())))
        zoned_results: list[Any] = with_zones(results, "result", step.zones)
        return zoned_results

    async def _collect_results(
        self, step: Step, function: JobFunction[..., Any], items: list[Any]
    ) -> Step | Exception:
        """Enqueue missing parts. Store the results if all parts have ended; otherwise return why the run ends."""
        ids = parts.part_ids(step.parts, len(items))
        tasks = await self._request(partial(parts.read_parts, ids=ids))
        missing = {id_: item for id_, item in zip(ids, items, strict=True) if id_ not in tasks}
        if missing:
            try:
                inserts = parts.inserts_of(function, list(missing.values()), list(missing))
            except TypeError as error:
                return Reject(f"{step.call}: {error}")
            try:
                await self._request(
                    partial(parts.enqueue_parts, job_id=self._job.id, inserts=inserts)
                )
            except DependencyError:
                return Reject(
                    f"{step.call}: {function.queue} is in another shard. Move the function into this app"
                )
        unfinished = [id_ for id_ in ids if id_ in missing or not parts.has_ended(tasks[id_])]
        if unfinished:
            return Waits(after=unfinished[: parts.IDS_PER_REQUEST_MAX])
        if cancelled := [id_ for id_ in ids if job_state.header_of(tasks[id_]).get("cancelled")]:
            return Reject(f"{step.call}: the part {cancelled[0]} was cancelled")
        step.result, step.zones = parts.results_of(ids, tasks)
        step.until = 0
        stored = await self._store(step)
        with suppress(RaftqError):  # they expire anyway
            ended = [part.delete() for part in tasks.values()]
            await self._request(partial(modify_skipping_conflicts, deletes=ended))
        return stored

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
            await self._run_step(partial(self._collect_answer, step, name))
        return step.copy_result()

    async def _collect_answer(self, step: Step, name: str) -> Step | Exception:
        """Store the answer to a question, or None after its timeout. While the question is open, return ``Waits``."""
        queue = self._function.queue
        open_queue = questions.open_queue(queue, name)
        answered_queue = questions.answered_queue(queue, name)
        id_ = questions.question_id(self._job.unique_id, name)
        tasks = await self._request(lambda client: client.tasks(id=id_))
        # The question is a task, and its queue says whether it is answered. One that was not asked yet counts as open.
        task_queue = tasks[0].queue if tasks else open_queue
        if task_queue == answered_queue:
            step.result = tasks[0].value[questions.ANSWER]
        elif task_queue != open_queue:
            return Reject(
                f"{step.call} cannot ask: a task in {task_queue} has the id of the question"
            )
        elif step.until > self._now_ms:  # open, and there is time left
            self._context.on_taken = HandlerFunction(_retry_soon, is_async=True, arguments=2)
            value = {"job": self._job.id, "question": name}
            question = Insert(open_queue, value, id=id_, at=step.until)
            return Waits(after=[id_], inserts=[] if tasks else [question])
        else:  # timed out
            tasks = await self._request(
                partial(questions.close, question=tasks, id_=id_, queue=answered_queue)
            )
        step.until = 0
        stored = await self._store(step)
        with suppress(RaftqError):  # it expires anyway
            await self._request(lambda client: client.delete(*tasks))
        return stored

    async def _add_pause(self, step: Step, duration_ms: int) -> Step:
        """Add the row of a pause, with its end time. It is stored when the job is released, or with the next step."""
        self._now_ms = await self._request(lambda client: client.time())
        step.until = self._now_ms + duration_ms
        with self._rows.lock:
            self._add(step)
        return step

    # --- helpers ------------------------------------------------------------------------------

    async def _match_row(self, call: str, number: int | None = None) -> Step | None:
        """Return the row that an earlier run has stored for this call, or None if the step has to run now."""
        if self._is_over:
            raise FunctionStopped("this run of the job is over")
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
        cached = self._cached_codec
        if cached is None or cached[0] is not function:
            cached = self._cached_codec = function, Result(function)
        return cached[1]

    async def _is_new_in_code(self) -> bool:
        """Return whether a concurrent step without a row is new code: an earlier run got further without it."""
        if self._is_async:  # the function may reach its next row first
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
        is_inline = self._function.app.inline_runner is not None
        return error if is_inline else unfit_error(self._job, self._function, error)

    async def _run_step(self, action: Callable[[], Coroutine[Any, Any, Step | Exception]]) -> Step:
        """Run a new step, and end the run if it returns an exception. An async run waits for this step to finish."""
        if self._context.is_worker_stopping:
            await self._end_run(Later(0))
        if self._context.lost.is_set():  # the run was told to stop; start nothing new
            raise FunctionStopped("this run of the job is over")
        running = asyncio.get_running_loop().create_future() if self._is_async else object()
        self._running.add(running)
        try:
            outcome = await action()
        except RaftqError as error:  # the function must not mistake this for a failed step
            is_race = isinstance(error, DependencyError)  # an answer has just arrived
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
                return Reject(f"{step.call} is an async def: make {self._job.name} one, too")
            if isawaitable(returned):
                returned = await returned
        except Exception as error:  # noqa: BLE001 - the user's function may raise anything
            if not self._job.is_final(error, *rules):
                return error
            step.error = format_error(error)
            return await self._store(step)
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
        return await self._store(step)

    async def _store(self, step: Step) -> Step | Exception:
        """Store a step, and wait until a majority of the nodes has it. Return ``Reject`` if it cannot be stored."""
        size_bytes = len(msgspec.json.encode(step))
        if self._rows.size_bytes + size_bytes > BYTES_MAX:
            return Reject(
                f"{step.call} has run, but the results of all steps are larger than {BYTES_MAX // 1024} KiB together:"
                " store large ones elsewhere, and return where they are"
            )
        self._rows.size_bytes += size_bytes
        error = await self._write(step)
        if isinstance(error, RaftqError):
            self._rows.all.remove(step)
            return Reject(f"{step.call} has run, but its result cannot be stored: {error}")
        if error is not None:
            raise error
        self._job.reset_failures()
        return step

    async def _write(self, step: Step) -> BaseException | None:
        """Write the job's value with ``step`` added, and wait for the outcome. Return the error, or None."""
        if not self._is_async:
            errors: SimpleQueue[BaseException | None] = SimpleQueue()
            with self._rows.lock:
                self._context.store_value(self._value_with(step), errors.put)
            return errors.get()
        written: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()

        def on_stored(error: BaseException | None) -> None:
            if not written.done():  # the function was cancelled meanwhile
                written.set_result(error)

        self._context.store_value(self._value_with(step), on_stored)
        return await written

    def _value_with(self, step: Step) -> dict[str, Any]:
        self._add(step)
        return self._job.value_with(job_state.STEPS, self._rows.all)

    def _add(self, step: Step) -> None:
        overtakes = len(self._running) > 1 or bool(self._end_reasons)
        self._rows.add(step, is_concurrent=self._is_concurrent(), overtakes=overtakes)

    async def _request(self, start: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        app = self._function.app
        return await app.aask(start) if self._is_async else app.ask(start)

    async def _end_run(self, reason: Exception) -> NoReturn:
        """End the run after the concurrent steps have finished. If ``reason`` is only a pause, more may start first."""
        self._end_reasons.append(reason)
        self._is_over = self._is_over or not isinstance(reason, Later)
        # Wait until no step has been running for LOOP_ITERATIONS iterations of the event loop in a row.
        iterations = LOOP_ITERATIONS if self._is_async else 0
        while iterations:
            if self._running:
                await asyncio.wait(self._running)
                iterations = LOOP_ITERATIONS
            await asyncio.sleep(0)
            iterations -= 1
        if self._is_async or not self._is_concurrent():  # other threads may still call steps
            self._is_over = True
        raise FunctionStopped("this run of the job is over")

    def _is_concurrent(self) -> bool:
        """Return whether the caller is in another asyncio task or thread than the job's function."""
        return self._current_caller() != self._main_caller

    def _current_caller(self) -> object:
        return asyncio.current_task() if self._is_async else get_ident()


def _is_pause(reason: Exception) -> TypeGuard[Later]:
    """Return whether a run ends only because the job has to wait."""
    return isinstance(reason, Later) and not isinstance(reason, OtherCodeNeeded)


def _combine_reasons(reasons: list[Exception]) -> Exception:
    """Combine several reasons to end a run: the first failure, else the shortest pause, else one wait for all."""
    pauses = [reason for reason in reasons if _is_pause(reason)]
    if len(pauses) < len(reasons):
        return next(reason for reason in reasons if reason not in pauses)
    waits = [reason for reason in pauses if isinstance(reason, Waits)]
    inserts = [insert for wait in waits for insert in wait.inserts]
    if len(waits) == len(pauses):
        after = [id_ for wait in waits for id_ in wait.after]
        return Waits(after=after[: parts.IDS_PER_REQUEST_MAX], inserts=inserts)
    delay_ms = min(reason.delay_ms for reason in pauses if not isinstance(reason, Waits))
    return Waits(inserts=inserts, delay_ms=delay_ms) if inserts else Later(delay_ms / 1_000)


async def _retry_soon(_task: Task, _error: DependencyError) -> None:
    """Run the job again, because an answer arrived just before its question could be inserted."""
    raise Later(1)
