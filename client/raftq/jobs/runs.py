"""How a worker runs a job: decode the arguments, run the middleware and the function, and commit the result.

:func:`handler_of` puts the stages in order, once for ``def`` and once for ``async def``. Each is a method of ``_Run``:

1. ``commit_instead`` ends the run at once if the job has expired, or is not due yet.
2. ``around`` enters the middlewares. They see each error of the stages 3 and 4.
3. ``arguments`` decodes the arguments. Then the function runs, inside ``Steps``.
4. ``set_result`` encodes the result. If that sets ``is_large``, ``check_result_size`` asks the node about its limit.
5. ``final_commit`` returns the modification that the worker sends to finish the job.
"""

import asyncio
import logging
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterator,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from inspect import isasyncgenfunction, unwrap
from typing import Any, Final

from raftq.client import AsyncClient
from raftq.errors import InvalidRequest, RaftqError, TooLarge
from raftq.jobs import job_state
from raftq.jobs.arguments import decode_custom
from raftq.jobs.changed_code import unfit_error
from raftq.jobs.current import CurrentJob, Reject, enter_job, leave_job
from raftq.jobs.dependencies import Headers, aended_jobs, ended_jobs, is_job, referred_job
from raftq.jobs.functions import AsyncFunction, JobFunction
from raftq.jobs.steps import Steps
from raftq.tasks import Change, Modification, Task
from raftq.values import encode_value
from raftq.worker.execution import WorkTimeoutError
from raftq.worker.handlers import Context, Handler, uses_context_call

_log = logging.getLogger("raftq.worker")

Middleware = Callable[[CurrentJob], Iterator[None]] | Callable[[CurrentJob], AsyncIterator[None]]
_NO_MIDDLEWARE: Final = nullcontext()
_LAZY_TYPES: Final = (Awaitable, Generator, AsyncGenerator)


class _Run:
    """One run of a function. Inside its ``with`` block, ``current_job`` returns the job."""

    def __init__(self, function: JobFunction[..., Any], task: Task, context: Context) -> None:
        self.header = job_state.header_of(task)
        self.job = CurrentJob(function, task, context, self.header)
        self.is_large = False
        """Whether the result is larger than the default limit of nodes."""
        self._result: dict[str, Any] = {job_state.RESULT: None}  # header fields, encoded
        self._function = function
        self._task = task
        self._context = context

    def commit_instead(self) -> Modification | None:
        """Return what to commit instead of running the job, or None if it should run now."""
        run_at = self.header.get(job_state.RUN_AT, 0)
        if run_at > self._task.modified:  # a rerun is due later; its worker died before delaying it
            return Modification(changes=[self._task.change(at=run_at)])
        return self._commit_if_expired()

    def _commit_if_expired(self) -> Modification | None:
        """Return the commit that ends a job which missed its start deadline, or was cancelled and lost its worker."""
        function, task = self._function, self._task
        # task.modified is the time of this claim. job_state.cancel_running sets a deadline that has passed.
        begin_by_ms = self.header.get(job_state.BEGIN_BY)
        if begin_by_ms is None or job_state.has_begun(task) or task.modified <= begin_by_ms:
            return None
        if job_state.CANCELLED not in self.header:
            _log.warning(
                "%s: no worker started the job %s in time; it is cancelled", function.queue, task.id
            )
        keep_ms = self._keep_ms()
        if keep_ms is None:
            return Modification()  # the worker deletes a task that the commit does not change
        return Modification(
            changes=[job_state.move_to_done(task, function.queue, keep_ms, cancelled=True)]
        )

    def __enter__(self) -> None:
        self._token = enter_job(self.job)

    def __exit__(self, *_error: object) -> None:
        leave_job(self._token)

    def around(self, middlewares: Sequence[Middleware]) -> AbstractContextManager[None]:
        """Return a context manager that runs the middlewares around the function."""
        return _around(self.job, middlewares) if middlewares else _NO_MIDDLEWARE

    def around_async(self, middlewares: Sequence[Middleware]) -> AbstractAsyncContextManager[None]:
        """The same as ``around`` for an ``async def`` function. It also runs the ``async def`` middlewares."""
        return _around_async(self.job, middlewares) if middlewares else _NO_MIDDLEWARE

    def arguments(self, ended: Headers) -> tuple[list[Any], dict[str, Any]]:
        """Decode the positional and keyword arguments. ``ended`` has the headers of the jobs among them."""
        function = self._function

        def read(type_: Any, value: Any) -> Any:
            if is_job(type_):
                return referred_job(function, value, type_, ended)
            return decode_custom(type_, value)

        try:
            arguments = function.arguments.decode(self._task.value, read)
        except TypeError as error:
            if function.app.inline_runner is not None:
                raise
            raise unfit_error(self.job, function, error) from error
        # The arguments fit this worker's code, so remove the mark that an earlier worker has left.
        if job_state.UNFIT_SINCE in self.header:
            self._context.change_value(job_state.base_value(self._task))
        return arguments

    def set_result(self, result: object) -> None:
        """Check and encode the function's result. This runs inside the middlewares, so that they see an error."""
        if result is not None and isinstance(result, _LAZY_TYPES):
            raise TypeError(
                f"the function returned a {type(result).__name__}, and nothing runs that: a job cannot yield, and a"
                " decorator of an async def job has to await it"
            )
        keep_ms = self._keep_ms()
        if keep_ms is None:
            return
        try:
            self._result = job_state.with_result(self._function.arguments, result)
        except TypeError as error:  # a retry would repeat the work and fail here again
            raise Reject(f"the function has run, but {error}") from error
        try:
            encode_value(self._move_to_done(keep_ms).value)
        except TooLarge:
            self.is_large = True
        except InvalidRequest as error:  # such as infinity
            raise Reject(f"the function has run, but {error}") from error

    async def check_result_size(self, client: AsyncClient) -> None:
        """Check with a dry run that the node accepts a large result, while the middlewares can still see an error."""
        change = self._move_to_done(self._keep_ms() or 0)
        try:
            await client.modify(changes=[change], dry_run=True)
        except TooLarge as error:
            raise Reject(f"the function has run, but its result is too large: {error}") from error
        except RaftqError as error:
            _log.debug("%s: cannot check whether the result is too large: %s", self.job.id, error)

    def final_commit(self) -> Modification | None:
        """Return the commit of a successful run, which deletes the job or keeps it with its result."""
        keep_ms = self._keep_ms()
        return self.job.final_commit(None if keep_ms is None else self._move_to_done(keep_ms))

    def _move_to_done(self, keep_ms: int) -> Change:
        fields = {**self._result, **self.job.new_fields}
        return job_state.move_to_done(self._task, self._function.queue, keep_ms, **fields)

    def _keep_ms(self) -> int | None:
        keep_ms: int | None = self.header.get(job_state.KEEP_MS, self._function.rules.keep_ms)
        return keep_ms


@contextmanager
def _around(job: CurrentJob, middlewares: Sequence[Middleware]) -> Iterator[None]:
    """Run the ``def`` middlewares around the block, the first one outermost."""
    failure: Exception | None = None
    with ExitStack() as stack:
        for middleware in middlewares:
            if not is_async_middleware(middleware):
                stack.enter_context(contextmanager(middleware)(job))  # type: ignore[arg-type]
        try:
            yield
        except Exception as error:
            failure = error
            raise
    if failure is not None:  # a middleware has swallowed the error; the job must still fail
        raise failure


@asynccontextmanager
async def _around_async(job: CurrentJob, middlewares: Sequence[Middleware]) -> AsyncIterator[None]:
    failure: Exception | None = None
    async with AsyncExitStack() as stack:
        for middleware in middlewares:
            if is_async_middleware(middleware):
                around: Any = asynccontextmanager(middleware)  # type: ignore[arg-type] # it is one
                await stack.enter_async_context(around(job))
            else:
                stack.enter_context(contextmanager(middleware)(job))  # type: ignore[arg-type]
        try:
            yield
        except Exception as error:
            failure = error
            raise
    if failure is not None:
        raise failure


def is_async_middleware(middleware: Middleware) -> bool:
    """Return whether a middleware is an ``async def``. Such a middleware runs only around ``async def`` jobs."""
    return isasyncgenfunction(unwrap(middleware))


def _reason_of(cancelled: asyncio.CancelledError) -> BaseException:
    """Turn a cancellation by timeout into ``WorkTimeoutError``, so that middlewares see it as in a ``def`` job."""
    reason = cancelled.args[0] if cancelled.args else None
    if isinstance(reason, WorkTimeoutError):
        return reason.with_traceback(cancelled.__traceback__)
    return cancelled


def handler_of(function: JobFunction[..., Any], middlewares: Sequence[Middleware]) -> Handler:
    """Return the worker's handler for a job function. It is an ``async def`` if the function is one."""

    async def run_async(task: Task, context: Context) -> Modification | None:
        run = _Run(function, task, context)
        if commit := run.commit_instead():
            return commit
        with run:
            async with run.around_async(middlewares):
                ids = run.header.get(job_state.JOBS)
                args, kwargs = run.arguments(await aended_jobs(function.app, ids) if ids else {})
                steps = Steps(run.job, function, context)
                result = None
                with steps:  # suppresses the exception if a step has ended the run early
                    try:
                        result = await function.function(*args, **kwargs)
                    except asyncio.CancelledError as error:
                        raise _reason_of(error) from None
                steps.raise_end_reason()
                run.set_result(result)
                if run.is_large:
                    await function.app.aask(run.check_result_size)
        return run.final_commit()

    @uses_context_call
    def run_sync(task: Task, context: Context) -> Modification | None:
        run = _Run(function, task, context)
        if commit := run.commit_instead():
            return commit
        with run, run.around(middlewares):
            ids = run.header.get(job_state.JOBS)
            args, kwargs = run.arguments(ended_jobs(function.app, ids) if ids else {})
            steps = Steps(run.job, function, context)
            result = None
            with steps:  # suppresses the exception if a step has ended the run early
                result = context.call(function.function, *args, **kwargs)
            steps.raise_end_reason()
            run.set_result(result)
            if run.is_large:
                function.app.ask(run.check_result_size)
        return run.final_commit()

    return run_async if isinstance(function, AsyncFunction) else run_sync
