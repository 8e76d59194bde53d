"""The class ``CurrentJob``: a running function's access to its job, its steps and its follow-up jobs.

A run changes its job in two ways. Header fields, such as the note and the steps, are written while the function runs.
Follow-ups and other changes are only collected, and become part of the *final commit*, which finishes the job.
``FinalCommitSize`` rejects changes that exceed one request as they are added, while the function can still react.

The functions at the end apply two rules to code inside a job: ``defer_if_same_key`` and ``check_may_wait``.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import fields, replace
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, ParamSpec, TypeVar, cast, overload

import msgspec

from raftq.client.async_client import PARTS_MAX
from raftq.client.calls import change_document, insert_document
from raftq.client.sync_client import arun_on
from raftq.errors import DependencyError, MisuseError
from raftq.jobs import job_state
from raftq.jobs.enqueue import reuse_for_new_job, send_follow_up
from raftq.jobs.migration_hints import CURRENT_JOB_EQUIVALENTS, Equivalents, HintsForeignNames
from raftq.jobs.serialization.arguments import HEADER, encode
from raftq.model.docs import add_docs
from raftq.model.tasks import Change, Insert, Modification, Task, versions_of
from raftq.model.values import VALUE_BYTES_MAX
from raftq.transport.failover import BODY_BYTES_MAX
from raftq.wire import formats
from raftq.wire.documents import ModifyRequest
from raftq.wire.durations import Duration
from raftq.worker.exceptions import FatalWorkerError, Reject, Snooze, StopWorker, only_error
from raftq.worker.handlers import Context, HandlerFunction
from raftq.worker.settlements import with_lists

if TYPE_CHECKING:
    from raftq.jobs.functions import JobFunction
    from raftq.jobs.handles import Job
    from raftq.jobs.rules import JobRules
    from raftq.jobs.workflows.steps import Steps


P = ParamSpec("P")
R = TypeVar("R")

ENQUEUED_IDS_MAX: Final = 10_000  # how many enqueued jobs a run remembers, for check_may_wait
NOTE_BYTES_MAX: Final = 300  # as JSON; a full node refuses to grow a value by much more

# These limits leave room for the job's own task with its result, and for the rest of the request.
ADDED_PARTS_MAX: Final = PARTS_MAX - 1
ADDED_BYTES_MAX: Final = BODY_BYTES_MAX - VALUE_BYTES_MAX - 4096


class FinalCommitSize:
    """The size of a job's final commit, apart from the change of its own task."""

    def __init__(self) -> None:
        self._parts = 0
        self._bytes = 0

    def add(self, parts: Modification) -> None:
        """Add a modification to the total.

        Raises:
            ValueError: the total would exceed a limit, or a value is too large.
            InvalidRequest: a value cannot be written as JSON.
        """
        count = self._parts + sum(len(getattr(parts, field.name)) for field in fields(parts))
        size_bytes = self._bytes + _size_of(parts)
        if count > ADDED_PARTS_MAX or size_bytes > ADDED_BYTES_MAX:
            raise ValueError(
                f"at its end, a job can enqueue or change {ADDED_PARTS_MAX} others at most, of {ADDED_BYTES_MAX / 2**20:.0f} MiB together:"
                " enqueue a few jobs that enqueue the others"
            )
        self._parts, self._bytes = count, size_bytes


def _size_of(parts: Modification) -> int:
    """Return the size of a modification in a request, in bytes."""
    request = ModifyRequest(
        inserts=[insert_document(insert, VALUE_BYTES_MAX) for insert in parts.inserts],
        changes=[change_document(change, VALUE_BYTES_MAX) for change in parts.changes],
        deletes=versions_of(parts.deletes),
        depends=versions_of(parts.depends),
    )
    add_docs(
        request,
        VALUE_BYTES_MAX,
        parts.doc_inserts,
        parts.doc_changes,
        parts.doc_deletes,
        parts.doc_depends,
        parts.doc_leases,
    )
    return len(formats.encode(request, "json"))


class CurrentJob(HintsForeignNames):
    """The job that runs now, from :func:`current_job`."""

    _kind: ClassVar[str] = "the current job"
    _foreign_names: ClassVar[Equivalents] = CURRENT_JOB_EQUIVALENTS
    steps: "Steps"
    """Implements :meth:`step`, :meth:`sleep`, :meth:`map` and :meth:`wait_for`. ``Run.current_job`` sets it."""

    def __init__(
        self,
        function: "JobFunction[..., Any]",
        task: Task,
        context: Context,
        header: Mapping[str, Any],
    ) -> None:
        self.id = task.id
        self.name = function.name
        """The name of the job's function."""
        self.queue = task.queue
        self.attempt = task.attempt
        """The number of failed runs before this one."""
        self.task = task
        """The job's task, as it was claimed."""
        self.header = dict(header)
        """The job's header: the fields stored beside the arguments, including those that this run has set."""
        self.new_fields: dict[str, Any] = {}
        """The fields of the header that this run has set."""
        self._function = function
        self._context = context
        self.enqueued: set[str] = set()
        """The ids of the jobs that this run has enqueued, which ``defer_if_same_key`` records for ``check_may_wait``."""
        self._base_value: dict[str, Any] | None = None  # caches ``job_state.base_value``
        # For the final commit: what ``then`` and ``also`` have collected, and its size.
        self._follow_ups: list[tuple[Job[Any], Insert]] = []
        self._modifications: list[Modification] = []
        self._size = FinalCommitSize()

    # --- the state of the job -------------------------------------------------------------------

    @property
    def created(self) -> datetime:
        """When the job was enqueued. Jobs from before a deploy can skip a new step with ``if job.created > DEPLOYED:``."""
        return datetime.fromtimestamp(self.task.created / 1_000, UTC)

    @property
    def unique_id(self) -> str:
        """A text of 32 characters that is the same in each run of this job, and in no other job.

        Send it to other services as the idempotency key. ``id`` is not enough, because the next job with the same
        ``key`` has the same ``id``.
        """
        return job_state.unique_id(self.task)

    @property
    def note(self) -> Any:
        """The job's progress: a number, a text, or other JSON of up to 300 bytes. None if there is no note.

        You can set it as often as you like. Others see the last note of each second, in
        ``job.status().note`` and ``raftq get``. If the job runs again, it starts with the last
        note.

        Raises:
            TypeError: the note cannot be expressed in JSON.
            ValueError: the note has more than 300 bytes. Use docs for more.
        """
        return self.header.get(job_state.NOTE)

    @note.setter
    def note(self, note: object) -> None:
        encoded = encode(note, "note")
        size_bytes = len(msgspec.json.encode(encoded))
        if size_bytes > NOTE_BYTES_MAX:
            raise ValueError(f"the note has {size_bytes} bytes; it may have {NOTE_BYTES_MAX}")
        self.store(job_state.NOTE, encoded)

    @property
    def trace_context(self) -> dict[str, str]:
        """The W3C trace context of the program that enqueued the job, if it traces its jobs."""
        names = job_state.TRACE_CONTEXT
        return {name: str(self.header[name]) for name in names if name in self.header}

    @property
    def is_cancelled(self) -> bool:
        """Whether the function should stop: the job was cancelled, it has timed out, or its lease is lost.

        Most functions need not check this, because the worker also interrupts them: it cancels an ``async def``
        function, and raises an exception in a ``def`` function. Check it in threads that the function starts itself.
        """
        return self._context.lost.is_set()

    @property
    def is_worker_stopping(self) -> bool:
        """Whether the worker is stopping, as in a deploy. The job then has ``--drain`` to finish (default 20 s).

        A long job can save its progress and raise ``Snooze("0s")``, so that another worker continues it.
        """
        return self._context.is_worker_stopping

    def is_final(self, error: BaseException, *others: "JobRules") -> bool:
        """Whether the job moves to the error queue after this error, and does not run again. For middlewares."""
        reason = only_error(error)
        if isinstance(reason, Snooze | StopWorker | FatalWorkerError):
            return False
        # A step that calls a job function passes that function's rules as ``others``.
        all_rules = (self._function.rules, *others)
        is_inline = self._function.app.inline_runner is not None  # then nothing is retried
        return is_inline or any(rules.is_final(reason, self.attempt) for rules in all_rules)

    # --- steps ----------------------------------------------------------------------------------

    def step(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a function once. Its result is stored before this returns, and later runs get the stored result.

        If the function raises an exception, the job is retried from this step, up to ``attempts`` times. The result is
        decoded by the function's return type hint, as for jobs.

        Raises:
            StepFailed: the step has used up its attempts.
        """
        result: R = self.steps.run_sync(self.steps.call(function, args, kwargs))
        return result

    @overload
    async def astep(
        self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    @overload
    async def astep(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    async def astep(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """The same as :meth:`step`, for ``async def`` jobs. The function can be an ``async def``, too."""
        return await self.steps.call(function, args, kwargs)

    def sleep(self, duration: Duration) -> None:
        """Pause the job without occupying a worker.

        The run ends here. After the pause, the function starts again from the top, and finished steps return their
        stored results. So ``with`` blocks exit and ``finally`` clauses run at each pause.
        """
        self.steps.run_sync(self.steps.sleep(duration))

    async def asleep(self, duration: Duration) -> None:
        """The same as :meth:`sleep`, for ``async def`` jobs."""
        await self.steps.sleep(duration)

    def map(self, function: "JobFunction[..., R]", items: Iterable[Any]) -> list[R]:
        """Run a job for each item, on any workers, and return the results in order.

        This job occupies no worker while it waits. If one of the jobs moves to the error queue, this job waits until
        you requeue that one.
        """
        return cast(list[R], self.steps.run_sync(self.steps.map(function, list(items))))

    async def amap(self, function: "JobFunction[..., R]", items: Iterable[Any]) -> list[R]:
        """The same as :meth:`map`, for ``async def`` jobs."""
        return await self.steps.map(function, list(items))

    def wait_for(self, name: str, timeout: Duration | None = None) -> Any:
        """Wait for the answer to a question, without occupying a worker. Return the answer, or None on timeout.

        A person answers on the web page or with ``raftq send ID NAME VALUE``, a program with ``job.send``. The answer
        can also come before the question. Each question of a job needs a name of its own, and has one answer. Without a
        timeout, the job waits for a year.
        """
        return self.steps.run_sync(self.steps.wait_for(name, timeout))

    async def await_for(self, name: str, timeout: Duration | None = None) -> Any:  # noqa: ASYNC109 - it outlasts the run
        """The same as :meth:`wait_for`, for ``async def`` jobs."""
        return await self.steps.wait_for(name, timeout)

    # --- changes at the end of the job ----------------------------------------------------------

    def then(self, function: "JobFunction[P, R]", /, *args: P.args, **kwargs: P.kwargs) -> "Job[R]":
        """Enqueue a follow-up job when this job finishes. If this job fails, the follow-up is not enqueued.

        If the follow-up has the key of this job, this job runs again instead of being kept as finished. It keeps its
        ``group``.

        Raises:
            TypeError: the arguments do not fit the function, or cannot be expressed in JSON.
            Reject: the follow-ups and other changes at the end of this job exceed 999 items or 3 MiB.
        """
        job, insert = function.prepare(args, kwargs)
        with function.app.around_enqueue(job, insert):
            self.add(job, insert)
        return job

    def also(self, parts: Modification) -> None:
        """Change tasks or docs atomically with the end of this job. Raises ``Reject`` like :meth:`then`."""
        parts = with_lists(parts)
        self._add_to_size(parts)
        self._modifications.append(parts)

    # --- for the worker, the steps and the adapters ---------------------------------------------

    def store(self, name: str, value: object) -> None:
        """Store a field in the job's header, where the next run finds it. For adapters.

        Let the field grow by less than 100 bytes, because the note may take 300 of the 400 bytes by which
        ``Context.change_value`` can grow a value on a full node.
        """
        self._context.change_value(self.set_field(name, value))

    def set_field(self, name: str, value: object) -> dict[str, Any]:
        """Set a header field in memory. Return the value to write: that of the task, with all fields set by this run."""
        self.header[name] = self.new_fields[name] = value
        if self._base_value is None:  # cached, because decoding all stored steps is slow
            self._base_value = job_state.base_value(self.task)
        return {**self._base_value, HEADER: {**self._base_value[HEADER], **self.new_fields}}

    def reset_failures(self) -> None:
        """Reset the counts of failures and expired leases in memory. Storing a step has reset them in the cluster."""
        if self.attempt or self.task.expired_leases:
            self.attempt = 0
            self._base_value = None  # its header has the old count of expired leases
            self.task = msgspec.structs.replace(self.task, attempt=0, expired_leases=0)

    def add(self, job: "Job[Any]", insert: Insert) -> None:
        """Add a prepared job as a follow-up. Raises ``Reject`` like :meth:`then`."""
        self._add_to_size(Modification(inserts=[insert]))
        self._follow_ups.append((job, insert))

    def _add_to_size(self, modification: Modification) -> None:
        """Refuse now what the node would refuse when the work is done."""
        try:
            self._size.add(modification)
        except ValueError as error:
            raise Reject(str(error)) from error

    def final_commit(self, kept: Change | None) -> Modification | None:
        """Return the modification that finishes the job, or None if the task only has to be deleted.

        ``kept`` is the change that moves the task to the done queue, if the job is kept. If there are follow-ups, this
        also tells the worker what to do if their keys are taken.
        """
        if kept is None and not self._follow_ups and not self._modifications:
            return None
        own_change = kept
        inserts = []
        for _, insert in self._follow_ups:
            if insert.id == self.id:  # this job's own key: the id is taken, so reuse the task
                own_change = reuse_for_new_job(self.task, insert)
            else:
                inserts.append(insert)
        own = Modification(inserts=inserts, changes=[] if own_change is None else [own_change])
        modifications = [own, *self._modifications]
        # Each field of a Modification is a list, such as ``inserts``. Concatenate the lists, field by field.
        merged_fields = {
            field.name: [item for each in modifications for item in getattr(each, field.name)]
            for field in fields(Modification)
        }
        commit = Modification(**merged_fields)
        if inserts:
            # If ids of the inserts exist already, the worker calls ``on_id_conflict(task, error)`` and commits its result.
            on_conflict = partial(self._enqueue_conflicting, commit)
            self._context.on_id_conflict = HandlerFunction(on_conflict, is_async=True, arguments=2)
        return commit

    async def _enqueue_conflicting(
        self, commit: Modification, _task: Task, error: DependencyError
    ) -> Modification:
        """Return ``commit`` without the follow-ups whose keys are taken. Enqueue those now, before the job finishes."""
        follow_up_ids = {job.id for job, _ in self._follow_ups}
        conflicting_ids = {failed.id for failed in error.failed} & follow_up_ids
        for job, insert in self._follow_ups:
            if job.id in conflicting_ids:
                await arun_on(
                    job.function.app.client, partial(send_follow_up, job=job, insert=insert)
                )
        return replace(
            commit,
            inserts=[insert for insert in commit.inserts if insert.id not in conflicting_ids],
        )


# Holds a function that returns the job, because a run makes its ``CurrentJob`` only if someone asks for it.
_current: ContextVar[Callable[[], CurrentJob]] = ContextVar("raftq_current_job")
set_job_getter = _current.set
reset_job_getter = _current.reset


def current_job() -> CurrentJob:
    """Return the job that runs now.

    Raises:
        MisuseError: this function was not called by a job.
    """
    job = current_job_or_none()
    if job is None:
        raise MisuseError("no job runs here: current_job() is for functions that a worker runs")
    return job


def current_job_or_none() -> CurrentJob | None:
    """Return the current job, or None outside of a job."""
    get_job = _current.get(None)
    return None if get_job is None else get_job()


def defer_if_same_key(job: "Job[Any]", insert: Insert) -> bool:
    """If ``job`` has the key of the current job, defer it to that job's end, when the key is free, and return True.

    Also record that the current job has enqueued ``job``.
    """
    current = current_job_or_none()
    if current is None:
        return False
    if len(current.enqueued) < ENQUEUED_IDS_MAX:
        current.enqueued.add(job.id)
    if current.id != job.id:
        return False
    current.add(job, insert)
    return True


def check_may_wait(job: "Job[Any]", *, is_over: bool = False) -> None:
    """Refuse to wait for a job inside another job, because waiting jobs could fill all worker slots and deadlock.

    A job may only read the result of a job that has ended (``is_over``) and that someone else has enqueued. If it could
    read that of a job which it has just enqueued, the error would depend on which of the two is faster.

    Raises:
        Reject: the caller is a job that may not wait for ``job``.
    """
    current = current_job_or_none()
    if current is None:
        return
    # If ``is_new`` is false, the enqueue has only found someone else's job with the same key.
    is_own_job = job.is_new and job.id in current.enqueued
    if is_own_job or not is_over:
        raise Reject(
            f"the job {current.name} cannot wait for {job}, because it would occupy a slot that the other job may need:"
            f" pass {job.function.name}.enqueue(…) as an argument to the job that needs its result,"
            " or call current_job().map(…)"
        )
