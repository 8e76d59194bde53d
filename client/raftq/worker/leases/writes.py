"""Store what changes in a task while its handler runs: its value, job header, status or count of expired leases.

``Context.change_value`` does not wait for the value to be stored. A background loop writes each task's latest value, at
most once every ``WRITE_S`` seconds. The loop batches the values of several tasks into one request (``ValueWrites``),
and records the tasks' new versions.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from itertools import accumulate
from typing import Any, Final, NamedTuple

from msgspec import UNSET

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, PermissionDenied, RaftqError
from raftq.model.tasks import Change, Renewed, Task
from raftq.transport.api import UPLOAD_MODE, WAITS_FOR_CAPACITY, UploadMode, UploadNeeded
from raftq.transport.clock import Clock
from raftq.wire.documents import Lost
from raftq.worker.calls.handlers import UNCHANGED, Contents
from raftq.worker.leases.lease import Lease
from raftq.worker.leases.requests import MAX_BATCH, LeaseRequests
from raftq.worker.leases.table import LeaseTable
from raftq.worker.leases.uploads import UploadQueue

# The maximum total size of the task values that one request writes. A larger value is written alone.
MAX_BATCH_BYTES: Final = 2**20
WRITE_S: Final = 1.0  # the interval between writes of a task's value
# The most bytes per second that are written for one task's value. A large value therefore waits longer than ``WRITE_S``
# between writes.
WRITE_BYTES_PER_S: Final = 100_000

_log = logging.getLogger("raftq.worker")


class TaskWriter:
    """Writes to the tasks in ``table``, without ending their leases."""

    def __init__(
        self,
        client: AsyncClient,
        clock: Clock,
        table: LeaseTable,
        requests: LeaseRequests,
        uploads: UploadQueue,
    ) -> None:
        self._client = client
        self._clock = clock
        self._table = table
        self._requests = requests
        self._uploads = uploads

    async def write_forever(self) -> None:
        """Write each value that a handler sets, when it is due."""
        while True:
            idle = self._table.idle()
            now = self._clock.monotonic()
            next_write_at = min([_write_at(lease) for lease in idle], default=math.inf)
            if now < next_write_at:
                await self._table.write_alarm.sleep_until(next_write_at)
            else:
                await self._write([lease for lease in idle if _write_at(lease) <= now][:MAX_BATCH])

    async def _write(self, due: list[Lease]) -> None:
        """Write the new values of these tasks, or as many as fit into one request."""
        batch = _first_batch([lease for lease in due if lease.has_unwritten()])
        if not batch:
            return
        writes = ValueWrites(self._client, self._clock, batch, "raise")

        async def send_large() -> None:
            nonlocal writes
            if left := [lease for lease in self._table.still_held(batch) if lease.has_unwritten()]:
                writes = ValueWrites(self._client, self._clock, left, "wait")
                await self._requests.send(left, writes.send, is_renewal=False)

        self._table.begin_request(batch)
        try:
            await self._requests.send(batch, writes.send, is_renewal=False)
            if writes.upload_bytes:
                await self._uploads.upload(batch, writes.upload_bytes, send_large)
        finally:
            self._table.end_request(batch)
        if writes.needs_splitting:
            for lease in batch:
                if lease.is_idle():
                    await self._write([lease])

    async def write_expired_leases(self, lease: Lease, count: int) -> None:
        """Store ``count`` as a task's ``expired_leases``, unless the lease ends or the task is cancelled first.

        The caller must not have paused the lease's renewals with ``pin``.
        """
        while lease.task.expired_leases != count and not (lease.end_reason or lease.is_cancelled):
            await self._table.wait_for_requests(lease)
            # Write in a background task, so that the new version is recorded even if the caller is cancelled.
            writing = self._requests.start([lease], self._write_expired_leases(lease, count))
            await asyncio.shield(writing)

    async def _write_expired_leases(self, lease: Lease, count: int) -> None:
        changes = [lease.task.change(expired_leases=count)]

        async def write(key: str) -> Renewed:
            try:
                modified = await self._client.modify(changes=changes, idempotency_key=key)
            except DependencyError as error:
                return Renewed(renewed=[], lost=_lost_tasks(error))
            return Renewed(renewed=modified.changed, lost=[])

        try:
            await self._requests.send([lease], write, is_renewal=False)
        except PermissionDenied:
            self._table.mark_lost(lease, "forbidden")

    async def write_with(
        self,
        task: Task,
        job_header: dict[str, Any],
        commit: Callable[[Change], Awaitable[Exception | None]],
    ) -> bool:
        """Store a job's header as part of a request that the caller sends, so that both are applied atomically.

        The callback ``commit`` receives the change that stores the header. It must add this change to its request, send
        the request, and return the error or None.

        Return whether the request was applied. After a failure, the background write loop stores the header later.
        """
        lease = self._table.get(task.id)
        if lease is None or lease.context.task.claims != task.claims:
            return False
        while not lease.end_reason:
            await self._table.wait_for_requests(lease)
            self._table.begin_request([lease])
            lease.channel.change_contents(job_header=job_header)
            write = _write_of(lease)
            try:
                error = await commit(write.change)
                await self._requests.read_again([lease])
            finally:
                self._table.end_request([lease])
            if error is None:
                write.mark_written()
            failed = error.failed if isinstance(error, DependencyError) else ()
            is_outdated = any(part.id == task.id and part.reason == "version" for part in failed)
            if not is_outdated or lease.task.version == write.change.version:
                return error is None
        return False


class _Write(NamedTuple):
    lease: Lease
    change: Change
    # The latest value and job header that the handler has set, even if an earlier request has written them.
    contents: Contents
    status: object

    def mark_written(self) -> None:
        self.lease.written = self.contents
        self.lease.written_status = self.status


def _write_at(lease: Lease) -> float:
    """Return when to write the value that the handler has set, or infinity if there is no new value."""
    if not lease.has_unwritten():
        return math.inf
    return lease.written_at + max(WRITE_S, _value_bytes(lease) / WRITE_BYTES_PER_S)


def _first_batch(leases: list[Lease]) -> list[Lease]:
    """Return the longest prefix of ``leases`` whose values fit into one request.

    The first lease is always included, even if its value is too large.
    """
    totals = accumulate([_value_bytes(lease) for lease in leases])
    fitting = [
        lease for lease, total in zip(leases, totals, strict=True) if total <= MAX_BATCH_BYTES
    ]
    return fitting or leases[:1]


class ValueWrites:
    """One request that writes the latest value of each lease in ``batch``, which must not be empty."""

    def __init__(
        self, client: AsyncClient, clock: Clock, batch: list[Lease], mode: UploadMode
    ) -> None:
        self._mode = mode
        self._client = client
        self._clock = clock
        self._writes = [_write_of(lease) for lease in batch]
        # Normally 0. If the request is so large that the leases must be extended first, ``send`` sends nothing, and
        # stores the request's size here.
        self.upload_bytes = 0
        self.needs_splitting = False
        """Whether several values were refused together. The caller writes them one by one, to find the bad one."""

    async def send(self, key: str) -> Renewed:
        """Send the request once, with the idempotency key ``key``. It has four outcomes.

        - All values are written. The result's ``renewed`` list has the new versions of the tasks.
        - Some tasks have changed or are gone. The result's ``lost`` list names them. No value is written, so the values
          of the remaining tasks are sent again later.
        - Nothing is written, and both lists are empty. Either the node has refused the request (``_record_refusal``),
          or the request is so large that the leases must be extended first (``upload_bytes``).
        - A retryable error is raised, and the caller sends the request again.
        """
        changes = [write.change for write in self._writes]
        # Turn off the client's waiting for free space in a full cluster. These leases are not renewed during the
        # request, so they could expire during such a wait.
        token = WAITS_FOR_CAPACITY.set(False)
        mode_token = UPLOAD_MODE.set(self._mode)
        try:
            modified = await self._client.modify(changes=changes, idempotency_key=key)
        except DependencyError as error:
            return Renewed(renewed=[], lost=_lost_tasks(error))
        except UploadNeeded as upload:
            self.upload_bytes = upload.size_bytes
            return Renewed(renewed=[], lost=[])
        except RaftqError as error:
            if error.retryable and error.code != "store_full":
                raise
            self._record_refusal(error)
            return Renewed(renewed=[], lost=[])
        finally:
            WAITS_FOR_CAPACITY.reset(token)
            UPLOAD_MODE.reset(mode_token)
        for write in self._writes:
            write.mark_written()
            write.lease.written_at = self._clock.monotonic()
        return Renewed(renewed=modified.changed, lost=[])

    def _record_refusal(self, error: RaftqError) -> None:
        """Handle a refused write.

        If it had several values, tell the caller to send them one by one. A single value is retried later if the
        cluster is full, and is dropped after any other error.
        """
        if len(self._writes) > 1:  # the error does not say which value is bad
            self.needs_splitting = True
            return
        lease = self._writes[0].lease
        lease.written_at = self._clock.monotonic()
        if error.code != "store_full":
            _log.warning("the new value of task %s was refused: %s", lease.task.id, error)
            self._writes[0].mark_written()  # so that the refused value is not sent again


def _write_of(lease: Lease) -> _Write:
    contents = lease.channel.contents_to_write()
    status = lease.channel.latest_status
    value, job_header = UNCHANGED if contents is lease.written else contents
    # Pass the task's count of expired leases, so that this change does not reset it. The count detects tasks that crash
    # their workers, and a handler that reports progress can still crash afterwards.
    kept = lease.task.expired_leases or None
    change = lease.task.change(
        value=value, job_header=job_header, expired_leases=kept, **status or {}
    )
    return _Write(lease, change, contents, status)


def _value_bytes(lease: Lease) -> int:
    """Return the size of the task's current value or job header, as an estimate for the size of the next one."""
    has_value = lease.channel.latest_contents.value is not UNSET
    return len((lease.task.value_json if has_value else lease.task.job_header_json) or b"")


def _lost_tasks(error: DependencyError) -> list[Lost]:
    return [Lost(id=part.id, reason=part.reason) for part in error.failed]  # type: ignore[arg-type] # the set is open
