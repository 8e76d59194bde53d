"""Enqueue jobs in bulk.

``Batch`` collects the jobs of a ``with`` block, and ``_Unsent`` sends them at its end. Each request is atomic, but the
batch is not. When a request fails, some jobs may be enqueued already, and repeating the block would run them twice. In
that case the caller gets ``PartialEnqueueError``. This error holds the ``_Unsent`` object, and can send the remaining
jobs.

The cluster decides in each request what happens to a job whose ``key=`` is in use. If another job of the request
depends on that duplicate, the cluster refuses the request (:func:`raftq.jobs.enqueue.inserts_of`). The request is then
sent again without the duplicate.
"""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import Token
from typing import Any, Final

from raftq.client.async_client import AsyncClient, send_inserts
from raftq.client.sync_client import Client, bridge_of
from raftq.errors import (
    DependencyError,
    OutcomeUnknown,
    Overloaded,
    RaftqError,
    TooLarge,
    is_definitive,
)
from raftq.jobs import enqueue
from raftq.jobs.definition import CollectingBatch, JobApp, current_batch, inline_runner
from raftq.jobs.enqueue import PendingJobs, PreparedJob
from raftq.jobs.handles import Job, ref_of
from raftq.model.tasks import Insert

# The maximum number of jobs in one request. A larger batch is sent in several requests.
MAX_JOBS: Final = 1_000


class OpenBatch:
    """The jobs that a ``with`` block has collected so far. ``outer`` is the batch whose block contains this one."""

    def __init__(self, app: JobApp, outer: CollectingBatch | None) -> None:
        self._app = app
        self._outer = outer
        # The collected jobs. ``close`` sets this to None when the ``with`` block ends.
        self._pending: PendingJobs | None = PendingJobs()
        # Guards ``_pending``, because several threads can add jobs.
        self._lock = threading.Lock()

    def add(self, job: Job[Any], insert: Insert) -> bool:
        """Add a job to this batch or an outer one, and return whether it was added.

        A batch accepts jobs for its own cluster, until its ``with`` block ends. If the result is False, the caller must
        enqueue the job itself.
        """
        if not self._is_for(job.function.app):
            return self._outer is not None and self._outer.add(job, insert)
        with self._lock:
            if self._pending is None:
                return False
            self._pending.add(job, insert)
            ref_of(job).is_in_batch = True
            return True

    def has(self, app: JobApp, queue: str, key: str = "") -> bool:
        """Return whether this batch, or a batch around it, is collecting jobs for ``app``.

        If ``key`` is given, that batch must also contain a job with this queue and key.
        """
        with self._lock:
            pending = self._pending if self._is_for(app) else None
            if pending is not None and (not key or pending.has_key(queue, key)):
                return True
        return self._outer is not None and self._outer.has(app, queue, key)

    def _is_for(self, app: JobApp) -> bool:
        return (
            app is self._app
            or bridge_of(app.client).destination == bridge_of(self._app.client).destination
        )

    def close(self) -> list[PreparedJob]:
        """Take no more jobs, and return the collected ones."""
        with self._lock:
            pending, self._pending = self._pending, None
        return [] if pending is None else pending.prepared()


class Batch:
    """A block that collects jobs and enqueues them together. Created by ``App.batch``.

    The block also collects another app's jobs if that app's client has the same nodes and credentials. The reason is
    that such a job may depend on another job in the batch.
    """

    def __init__(self, app: JobApp) -> None:
        self._app = app
        self._token: Token[CollectingBatch | None] | None = None

    def __enter__(self) -> None:
        self._open = OpenBatch(self._app, current_batch.get())
        self._token = current_batch.set(self._open)

    def __exit__(self, _kind: object, exc: BaseException | None, _traceback: object) -> None:
        prepared = self._close(exc)
        if prepared:
            _Unsent(prepared, lambda: self._app.client).send()
            if runner := inline_runner(self._app):
                runner.run_ready()

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, _kind: object, exc: BaseException | None, _traceback: object) -> None:
        prepared = self._close(exc)
        if prepared:
            await _Unsent(prepared, lambda: self._app.client).asend()
            if runner := inline_runner(self._app):
                await runner.arun_ready()

    def _close(self, error: BaseException | None) -> list[PreparedJob]:
        """Close the batch, and return the jobs to enqueue: none if the block has raised ``error``."""
        assert self._token is not None
        current_batch.reset(self._token)
        prepared = self._open.close()
        if error is not None:
            # Leave ``is_in_batch`` set, so that later use of these unsent jobs raises an error that mentions the batch.
            return []
        for job, _ in prepared:
            ref = ref_of(job)
            ref.is_in_batch = False
            for repeat in ref.repeats:
                repeat.is_in_batch = False
        return prepared


class PartialEnqueueError(RaftqError):
    """A batch was, or may have been, only partly enqueued. Call ``enqueue_remaining``; do not repeat the batch.

    ``remaining`` lists the jobs that still have to be sent. The jobs of the failed request are among them, even if that
    request may have reached the cluster and succeeded.
    """

    code = "partial_enqueue"

    def __init__(self, unsent: "_Unsent", error: RaftqError) -> None:
        sent = unsent.total - len(unsent.jobs)
        state = (
            f"{sent:,} of {unsent.total:,} jobs are"
            if sent
            else f"Some of {unsent.total:,} jobs may be"
        )
        super().__init__(
            f"{state} enqueued, and then a request failed: {error.detail}."
            " To enqueue the others, call enqueue_remaining() of this error"
        )
        self.remaining = unsent.jobs
        self._unsent = unsent

    def enqueue_remaining(self) -> None:
        """Enqueue the remaining jobs. If this fails, you can call it again.

        A job that is always refused, such as one that is too large, blocks the jobs behind it in ``remaining``.

        If the outcome of the failed request is unknown, call this within four minutes. Then no job is enqueued twice.
        After that, jobs that were enqueued and have finished meanwhile would run again.

        Raises:
            PartialEnqueueError: a request has failed again.
        """
        self._unsent.send()

    async def aenqueue_remaining(self) -> None:
        """The same as :meth:`enqueue_remaining`, for ``async`` programs."""
        await self._unsent.asend()


class _Unsent:
    """The jobs of a batch that are not enqueued yet, in as few requests as they fit in. Each request is atomic."""

    def __init__(self, prepared: list[PreparedJob], client: Callable[[], Client]) -> None:
        self.total = len(prepared)
        self._client = client
        self._requests = [prepared[at : at + MAX_JOBS] for at in range(0, len(prepared), MAX_JOBS)]
        # The idempotency key that the next retry must reuse. It is "" unless a request's outcome is unknown.
        self._idempotency_key = ""
        # Whether an earlier ``send`` has raised PartialEnqueueError.
        self._was_partly_enqueued = False

    @property
    def jobs(self) -> list[Job[Any]]:
        """The jobs, in the order in which they are sent."""
        return [job for request in self._requests for job, _ in request]

    def send(self) -> None:
        """Enqueue the remaining jobs.

        Raises:
            PartialEnqueueError: a request has failed, and some jobs of the batch are enqueued or may be.
            OutcomeUnknown: the batch was sent as one request, whose outcome is unknown. Either all jobs are enqueued,
                or none is.
            RaftqError: any other error means that no job is enqueued.
        """
        bridge_of(self._client()).run(self._send)

    async def asend(self) -> None:
        """The same as :meth:`send`, for ``async`` programs."""
        await bridge_of(self._client()).arun(self._send)

    async def _send(self, client: AsyncClient) -> None:
        try:
            while self._requests:
                await self._send_first_request(client)
        except RaftqError as error:
            if not self._is_partly_enqueued(error):
                raise
            self._was_partly_enqueued = True
            raise PartialEnqueueError(self, error) from error

    def _is_partly_enqueued(self, error: RaftqError) -> bool:
        """Return whether ``error`` may have left some jobs of the batch enqueued and others not."""
        if self._was_partly_enqueued or len(self.jobs) < self.total:
            return True
        # A single request enqueues all jobs or none, even if its outcome is unknown.
        has_several_requests = len(self._requests) > 1
        return isinstance(error, OutcomeUnknown) and has_several_requests

    async def _send_first_request(self, client: AsyncClient) -> None:
        """Send the first remaining request, and remove it from ``_requests``.

        If the node refuses the request as too large or because of duplicate jobs, queue smaller requests in its place.
        """
        prepared = self._requests[0]
        replacements: list[list[PreparedJob]] = []
        # ``_idempotency_key`` is set if an earlier try of this request had an unknown outcome. The retry reuses that
        # key, so it must send exactly the same request. In that case, do not look up the dependencies' ids again.
        if not self._idempotency_key:
            dependents = [job for job, insert in prepared if insert.after]
            await enqueue.look_up_dependencies(client, dependents)
        try:
            modified = await send_inserts(
                client, enqueue.inserts_of(prepared), self._idempotency_key
            )
        except OutcomeUnknown as error:
            self._idempotency_key = error.idempotency_key
            raise
        except DependencyError as error:
            others = await enqueue.without_existing(client, prepared, error)
            self.total -= sum(not job.is_new for job, _ in prepared)
            replacements = [others] if others else []
        except TooLarge as error:
            # A proxy's refusal does not disprove an earlier try, whose jobs the halves would enqueue again.
            if len(prepared) == 1 or (self._idempotency_key and not is_definitive(error)):
                raise
            half = len(prepared) // 2
            replacements = [prepared[:half], prepared[half:]]
        except Overloaded as error:
            _check_fits_in_queue(prepared, error)
            raise
        else:
            for (job, _), task in zip(prepared, modified.inserted, strict=True):
                enqueue.record_outcome(job, task)
        self._idempotency_key = ""
        self._requests = [*replacements, *self._requests[1:]]


def _check_fits_in_queue(prepared: Sequence[PreparedJob], error: Overloaded) -> None:
    """After a full queue has refused a request, check that the request would at least fit into the empty queue.

    Raises:
        TooLarge: the request has more jobs than the queue's ``max_tasks``, so it can never succeed.
    """
    if error.limit_name != "max_tasks" or error.limit is None:
        return
    for queue, jobs in Counter([insert.queue for _, insert in prepared]).items():
        # The error has no field for the full queue, so look for the queue's name at the end of the message.
        is_full_queue = error.detail.endswith(f" {queue}")
        if is_full_queue and jobs > error.limit:
            refusal = TooLarge(
                f"the queue {queue} can have {error.limit:,} tasks at most (max_tasks),"
                f" and {jobs:,} jobs were to be enqueued together: use smaller batches, or raise the limit"
            )
            refusal.limit, refusal.limit_name = error.limit, error.limit_name
            raise refusal from error
