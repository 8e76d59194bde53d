"""The class ``CurrentJob``: a running function's access to its job and its follow-up jobs."""

from datetime import UTC, datetime
from typing import Any, ClassVar, ParamSpec, TypeVar

import msgspec

from raftq.client.calls import in_workflow_body
from raftq.errors import MisuseError
from raftq.jobs import job_state
from raftq.jobs.definition import ActiveRun, active_run, options_of
from raftq.jobs.functions import JobFunction, prepare, with_inherited
from raftq.jobs.handles import Job
from raftq.jobs.migration_hints import CURRENT_JOB_EQUIVALENTS, Equivalents, MigrationHints
from raftq.jobs.progress import read_only
from raftq.jobs.run_state import RunState
from raftq.jobs.serialization.alignment import encode_as_any
from raftq.model.tasks import Modification, Task
from raftq.wire.documents import MAX_PROGRESS_BYTES

P = ParamSpec("P")
R = TypeVar("R")


class CurrentJob(MigrationHints):
    """The running job, from :func:`current_job`."""

    _kind: ClassVar[str] = "the current job"
    _equivalents: ClassVar[Equivalents] = CURRENT_JOB_EQUIVALENTS

    def __init__(self, state: RunState) -> None:
        self.id = state.id
        self.key = state.task.key
        """The job's ``key=``, or ""."""
        self.group = state.task.group
        """The job's ``group=``, or "". A middleware of a batch job sees "" if the batch has several groups."""
        self.headers = job_state.app_headers(state.task)
        """The job's headers, from :meth:`App.headers`.

        A middleware of a batch job sees only the headers that all jobs of the batch share.
        """
        self.name = state.name
        """The name of the job's function."""
        self.queue = state.task.queue
        self._header = state.header
        """The job's header: the fields stored beside the arguments, including those that this run has set."""
        self._state = state

    # --- the state of the job -------------------------------------------------------------------

    @property
    def attempt(self) -> int:
        """The number of failed runs before this one."""
        return self._state.attempt

    @property
    def task(self) -> Task:
        """The job's task, as it was claimed."""
        return self._state.task

    @property
    def created(self) -> datetime:
        """When the job was enqueued."""
        return datetime.fromtimestamp(self.task.created / 1_000, UTC)

    @property
    def unique_id(self) -> str:
        """A 32-character string that is unique to this job and stable across its retries.

        Send it to other services as the idempotency key.
        """
        return job_state.unique_id(self.task)

    @property
    def progress(self) -> Any:
        """The job's progress: any JSON value of up to 300 bytes, or None if it is not set.

        You can set it as often as you like. The latest value is stored once a second, and appears in
        ``job.status().progress`` and ``raftq get``. A retry starts with the last stored value.

        Raises:
            TypeError: the progress is not JSON-serializable, or you change it in place instead of assigning it.
            ValueError: the progress is larger than 300 bytes as JSON. Store larger data in the cluster as a doc.
        """
        return read_only(self._header.get(job_state.PROGRESS))

    @progress.setter
    def progress(self, progress: object) -> None:
        encoded = encode_as_any(progress, "progress")
        text = msgspec.json.encode(encoded)
        size_bytes = len(text)
        if size_bytes > MAX_PROGRESS_BYTES:
            raise ValueError(
                f"the progress has {size_bytes} bytes; the limit is {MAX_PROGRESS_BYTES}"
            )
        # Skip the write if this run's first value equals the value that an earlier run has stored. Every write is taken
        # as a sign that the job is advancing, so repeating the same value in each run would hide a stuck job.
        is_first = not self._state.channel.has_progressed
        if not (is_first and text == msgspec.json.encode(self._header.get(job_state.PROGRESS))):
            self._state.store(job_state.PROGRESS, encoded)
        self._state.channel.has_progressed = True

    def charge(self, /, **amounts: int) -> None:
        """Report what this run has really cost, as in ``charge(tokens=1200)``. Several calls add up. Thread-safe.

        When the run ends, even with an error, the sum of each unit replaces its estimate from ``cost=``. In a batch,
        the sum over all its jobs replaces all their estimates, so you can charge the whole call to one of them.

        Raises:
            TypeError: no budget of the job's limit has this unit, or the amount is not an integer.
            ValueError: the amount is negative, or above a trillion.
            MisuseError: the job's function has ended.
        """
        self._state.charge(amounts)

    def emit(self, chunk: object) -> None:
        """Append a JSON value to the job's output, which ``job.stream()`` reads. Thread-safe, and never blocks.

        Chunks are stored in order, in batches every 50 ms. All chunks are stored before the job ends. If a chunk cannot
        be stored, the run does not succeed.

        When the job runs again, readers of the stream first get a ``retry`` event. That event is left out if the
        previous run set :attr:`progress` and raised ``Snooze``.

        Once a job has called this method, it notices a cancellation within a second.

        Raises:
            TypeError: the chunk is not JSON-serializable.
            ValueError: the chunk is larger than 256 KiB, or has more than 100 levels of nesting.
            Reject: the output of this run exceeds 16 MiB. Each chunk counts as the size of its JSON plus 33 bytes.
            Snooze: earlier output was refused, because the cluster's storage is full or the worker has lost the job's
                lease. This exception ends the attempt without counting a failure.
            MisuseError: the job's function has ended, and the worker has closed its output.
        """
        self._state.emit(chunk)

    @property
    def is_cancelled(self) -> bool:
        """Whether the function should stop: the job was cancelled, it has timed out, or its lease is lost.

        Most functions need not check this, because the worker also interrupts them: it cancels an ``async def``
        function, and raises an exception in a ``def`` function. Check it in threads that the function starts itself.
        """
        return self._state.context.lost.is_set()

    @property
    def is_worker_stopping(self) -> bool:
        """Whether the worker is stopping, as in a deploy.

        The job must then finish within the worker's ``--drain`` time (default 20 s).

        A long job can set :attr:`progress` and raise ``Snooze("0s")``, so that another worker continues it.
        """
        return self._state.context.is_worker_stopping

    def is_final(self, error: BaseException) -> bool:
        """Whether the job is dead-lettered after this error, instead of being retried. For middlewares."""
        return self._state.is_final(error)

    # --- changes at the end of the job ----------------------------------------------------------

    def then(self, function: JobFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Enqueue a follow-up job when this job finishes. If this job fails, the follow-up is not enqueued.

        The follow-up inherits this job's headers. It also inherits ``group`` and ``priority``, unless you set them with
        ``options``.

        If the follow-up has a key, there are two cases:

        - It reuses this job's key. That is allowed, but if this job has the ``keep`` option, you must pass
          ``replace=True``, or the follow-up is dropped as a duplicate. If another caller has replaced this job
          meanwhile, that caller's job runs instead of the follow-up.
        - It has a different key. The key is checked as in ``enqueue``, but only when this job finishes. So the returned
          handle cannot tell whether the follow-up is a duplicate.

        Raises:
            TypeError: the arguments do not match the function's signature, or are not JSON-serializable.
            Reject: the follow-ups and other changes at the end of this job exceed 999 items or the nodes' size limit
                (20 MiB by default).
            MisuseError: the job's function has ended.
        """
        if "connection" in options_of(function):
            raise MisuseError(
                "a follow-up cannot have connection=: it is part of this job's commit"
            )
        job, insert = prepare(function, args, kwargs)
        self._state.add_follow_up(job, with_inherited(insert, function, self.task))
        return job

    def modify_on_success(self, modification: Modification) -> None:
        """Change tasks or docs atomically when this job succeeds. Raises like :meth:`then`.

        Read a doc without locking it. The commit checks its version, and a lock from ``client.docs.claim`` would
        block the commit, because the worker is another client.
        """
        self._state.add_modification(modification)


def current_job() -> CurrentJob:
    """Return the running job.

    Raises:
        MisuseError: the caller is not a job, or it is a batch job, which must use :func:`current_jobs`.
    """
    job: CurrentJob = _active_run().current_job()
    return job


def current_jobs() -> list[CurrentJob]:
    """Return the job of each item of the running batch, in order. In an ordinary job, the list has only that job.

    Raises:
        MisuseError: this function was not called by a job.
    """
    jobs: list[CurrentJob] = _active_run().current_jobs()
    return jobs


def _active_run() -> ActiveRun:
    run = active_run.get()
    if in_workflow_body.get():
        raise MisuseError("a workflow has no current_job(): use its first argument, the flow")
    if run is None:
        raise MisuseError(
            "no job is running: current_job() is for functions that a worker runs."
            " In a test, use enqueue in app.inline()"
        )
    return run
