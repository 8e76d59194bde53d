"""Keep the leases of a worker's tasks alive, and track the current version of each task.

Every request about a held task must name the task's current version, and increments that version. So a task can be in
only one request at a time. There are four kinds of requests:

- A *renewal* starts once any lease has used half of its time. It includes all leases that have used at least a third.
- A *write* stores a value or job header that the running handler has set, or the count ``expired_leases``.
- A *fallback* is a renewal by another thread while the event loop is blocked (:mod:`raftq.worker.leases.blocked_loop`).
- The *commit* first *pins* the lease: it waits for the other requests to end, and keeps new ones from starting.

There is one exception. A fallback may overlap with a request of the event loop, because the blocked loop cannot finish
that request. Both requests may then return a new version, and the worker keeps the higher one.

For example, a task is claimed for 30 s at version 1. After 15 s, a renewal makes that version 2. If the handler returns
during this renewal, the commit waits for the response, and then deletes version 2. If the response says instead that
another worker has the task, the lease is lost: the handler is told to stop, and nothing is committed.

A large commit or write can take longer than a lease, and its leases cannot be renewed while it is in flight. So a
worker sends one such request at a time, and extends its leases first (``upload``). Requests that wait for their turn
keep normal leases, which expire soon after a crash.

``Context.change_value`` does not wait for the value to be stored. A background loop writes each task's latest value, at
most once every ``WRITE_S`` seconds. The loop batches the values of several tasks into one request (``ValueWrites``),
and records the tasks' new versions.
"""

import asyncio
import logging
import math
import threading
from collections.abc import (
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Any, Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec import UNSET

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, OutcomeUnknown, PermissionDenied, RaftqError
from raftq.model.tasks import Change, Renewed, Task
from raftq.model.values import encode_json, encode_value
from raftq.transport.api import UPLOAD_MODE, WAITS_FOR_CAPACITY, UploadMode, UploadNeeded
from raftq.transport.backoff import Backoff
from raftq.transport.clock import Clock
from raftq.transport.uploads import upload_timeout_s
from raftq.wire.documents import Lost
from raftq.wire.names import MAX_LEASE_MS
from raftq.worker.calls.handlers import UNCHANGED, Contents, Context, channel_of
from raftq.worker.leases import os_threads
from raftq.worker.leases.alarm import Alarm
from raftq.worker.stats import WorkerStats

T = TypeVar("T")

# When one lease needs renewal, the same request renews all leases that have used at least this fraction of their time.
RENEW_EARLIEST: Final = 1 / 3
RENEW_LATEST: Final = 1 / 2  # a renewal starts once this fraction of any lease has passed
MAX_BATCH: Final = 1_000  # a node's limit on the tasks in one renewal
# The backoff between failed renewals. A renewal may start with only half of the lease left, so the backoff is short
# enough for several retries in that time.
RETRY: Final = Backoff(0.05, 1.0)

# "lost": the worker no longer holds the task. "drain": the worker stops, and the time for finishing tasks is over.
EndReason = Literal["lost", "drain"]
_Request = Callable[[str], Awaitable[Renewed]]  # sends a renewal or write with an idempotency key

_LOSS_REASONS: Final = {
    "missing": "deleted",
    "version": "cancelled or changed",
    "claimed": "claimed by another worker",
    "reclaimed": "claimed again by this worker",
    "forbidden": "denied to the worker's token",
}

GIL_ADVICE: Final = (
    "If a function holds the GIL for so long, raise --lease,"
    " or make it a def job or step with a timeout and use --processes with --concurrency 1"
)

# The maximum total size of the task values that one request writes. A larger value is written alone.
MAX_BATCH_BYTES: Final = 2**20
# The interval at which the tasks given to ``LeaseRenewer.watch`` are polled for cancellations and changes.
WATCH_S: Final = 0.5
WRITE_S: Final = 1.0  # the interval between writes of a task's value
# The most bytes per second that are written for one task's value. A large value therefore waits longer than ``WRITE_S``
# between writes.
WRITE_BYTES_PER_S: Final = 100_000

_log = logging.getLogger("raftq.worker")


class Lease:
    """One claimed task. ``task`` is its newest version. ``end_reason`` says why its handler must stop early."""

    __slots__ = (
        "channel",
        "context",
        "end_reason",
        "expires_at",
        "follows_changes",
        "granted_s",
        "is_cancelled",
        "is_commit_repeatable",
        "is_in_fallback",
        "is_in_request",
        "is_pinned",
        "on_cancelled",
        "on_end",
        "task",
        "written",
        "written_at",
        "written_status",
    )

    def __init__(self, task: Task, now: float, wake_writer: Callable[[], object]) -> None:
        self.task = task
        self.context = Context(task, wake_writer)
        self.channel = channel_of(self.context)
        self.end_reason: EndReason | None = None
        # The lease of a cancelled task is still renewed, but the values that its handler sets are no longer written.
        self.is_cancelled = False

        # ``granted_s`` is the length of the lease at the claim or the last renewal. ``expires_at`` is a time on the
        # worker's monotonic clock.
        self.granted_s = max(0.001, (task.at - task.modified) / 1_000)
        self.expires_at = now + self.granted_s

        # The next three flags show which kind of request is in progress for the task. Each request changes the task's
        # version, so the event loop starts no other renewal or write while a flag is set. The exception is
        # ``LeaseRenewer.upload``, which renews the lease before it sends a large request.
        self.is_pinned = False  # a commit waits or is in progress
        self.is_in_request = False  # a renewal or a write is in progress
        self.is_in_fallback = False  # the fallback thread is renewing the lease
        self.is_commit_repeatable = False
        """Whether the fallback thread may renew the lease during a commit.

        Such a renewal changes the task's version, which can make the commit fail. Code that sets this flag must be
        prepared to send the commit again.
        """

        # These fields record the last write of the handler's data, so that nothing is sent twice. ``written`` holds the
        # value and the job header. Data that the node has permanently refused also counts as written.
        self.written = UNCHANGED
        self.written_status: object = None  # the last status that was written or refused
        self.written_at = -math.inf

        # The ``TaskRun`` that runs this task sets the next three fields.
        self.on_end: Callable[[], None] | None = None  # called by ``end``
        self.on_cancelled: Callable[[], None] | None = None  # called by ``check_cancelled``
        # Whether the handler continues if another client changes the task. If False, the lease then counts as lost.
        self.follows_changes = False

    def check_cancelled(self) -> None:
        """Call ``on_cancelled`` once if the task was cancelled after its claim.

        If that callback is not set, end the lease as lost instead.
        """
        if self.task.cancelled and not (self.is_cancelled or self.context.task.cancelled):
            self.is_cancelled = True
            if self.on_cancelled is None:
                self.end("lost")
            else:
                self.on_cancelled()

    def end(self, end_reason: EndReason) -> None:
        """Tell the handler to stop early. Only the first call has an effect."""
        if self.end_reason is None:
            self.end_reason = end_reason
            self.channel.stop()
            if self.on_end is not None:
                self.on_end()

    def is_idle(self) -> bool:
        """Return whether a renewal or a write may start now."""
        return not (self.is_pinned or self.is_in_request or self.is_in_fallback or self.end_reason)

    def due_at(self, fraction: float) -> float:
        """Return the time at which ``fraction`` of the lease has passed."""
        return self.expires_at - self.granted_s * (1 - fraction)

    def newest_task(self) -> Task:
        """Return the task with the latest value or job header that its handler has set.

        If that value or header cannot be encoded, log a warning, and return the task as it is stored.
        """
        contents = self.unwritten()
        if contents is UNCHANGED:
            return self.task
        try:
            if contents.job_header is not None:
                header = encode_json(contents.job_header)
                return msgspec.structs.replace(self.task, job_header_json=header)
            text, data = encode_value(contents.value)
        except RaftqError as error:
            _log.warning("the new value of task %s was refused: %s", self.task.id, error)
            self.written = contents
            return self.task
        return msgspec.structs.replace(self.task, value_json=text, value_bytes=data)

    def unwritten(self) -> Contents:
        """Return the value or job header that the handler has set, or ``UNCHANGED`` if nothing is left to write."""
        contents = self.channel.latest_contents
        return UNCHANGED if contents is self.written or self.is_cancelled else contents

    def has_unwritten(self) -> bool:
        """Return whether the handler has set a value or a status that still has to be written."""
        has_status = self.channel.latest_status is not self.written_status and not self.is_cancelled
        return has_status or self.unwritten() is not UNCHANGED


class LeaseRenewer:
    """Renews the leases of one worker, and writes the values that its handlers set."""

    def __init__(
        self, client: AsyncClient, lease_s: float, clock: Clock, stats: WorkerStats
    ) -> None:
        self._client = client
        self._lease_s = lease_s
        self._clock = clock
        self._stats = stats
        self._leases: dict[str, Lease] = {}  # by task id
        self._watched: set[str] = set()  # the ids of the tasks that ``watch`` polls
        # This event is set whenever a renewal or a write ends. The method ``pin`` waits on it.
        self._request_done = asyncio.Event()
        # Large requests ("uploads") are sent one at a time. This future completes when the last in line has ended.
        self._last_upload: asyncio.Future[None] | None = None

        # The start time of the fallback thread's latest renewal. That thread renews leases while the event loop is
        # blocked.
        self._fallback_began_s = 0.0
        self._lock = os_threads.new_lock()
        """Prevents races between the event loop and the fallback thread, which renews leases if the loop is blocked.

        The fallback thread must not take a lease whose commit is just starting. Also, the thread and the loop must not
        record a new task version (``_extend``) at the same time.
        """

        # The loop that renews leases and the loop that writes values sleep on these alarms.
        self._renewal_alarm = Alarm(clock)
        self._write_alarm = Alarm(clock)
        self._is_wakeup_scheduled = False  # whether a handler's thread is waking the write loop
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()  # the thread of the event loop
        self._running: set[asyncio.Task[None]] = set()  # the background tasks from ``_spawn``
        self._crashed: asyncio.Future[None] = self._loop.create_future()

    def __iter__(self) -> Iterator[Lease]:
        return iter(list(self._leases.values()))

    def hold(self, task: Task, claimed_s: float | None = None) -> Lease:
        """Start renewing the lease of a task. ``claimed_s`` is the monotonic time of its claim, by default now."""
        now = self._clock.monotonic() if claimed_s is None else claimed_s
        # If this worker still runs an earlier claim of the task, stop that run. The node would normally refuse that
        # run's commit as outdated. But after a restore from a backup, both claims can have the same version.
        if (earlier := self._leases.get(task.id)) is not None and not earlier.is_pinned:
            self._mark_lost(earlier, "reclaimed")
        lease = Lease(task, now, self._wake_for_value)
        self._leases[task.id] = lease
        if lease.due_at(RENEW_LATEST) < self._renewal_alarm.at:
            self._renewal_alarm.set()
        return lease

    def drop(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        if self._leases.get(lease.task.id) is lease:
            del self._leases[lease.task.id]

    def try_pin(self, lease: Lease) -> bool:
        """Pause the renewals of a lease, so that its task's version stays the same for a commit.

        Return False if a renewal or write is still in progress. The caller must then await ``pin``.
        """
        with self._lock:
            lease.is_pinned = True
            return not (lease.is_in_request or lease.is_in_fallback)

    async def pin(self, lease: Lease) -> None:
        """Keep a task's version from changing: pause its renewals, and wait for any renewal or write in progress."""
        with self._lock:
            lease.is_pinned = True
        await self._wait_for_requests(lease)

    async def _wait_for_requests(self, lease: Lease) -> None:
        while lease.is_in_request or lease.is_in_fallback:
            self._request_done.clear()
            await self._request_done.wait()

    async def wait_unless_fresh(self, lease: Lease, fraction: float = RENEW_LATEST) -> None:
        """Wait for renewals until less than ``fraction`` of a lease has passed, or the lease is lost."""
        while not lease.end_reason and lease.due_at(fraction) <= self._clock.monotonic():
            self._request_done.clear()
            await self._request_done.wait()

    def unpin(self, lease: Lease) -> None:
        """Resume the renewals of a lease, which ``pin`` or ``try_pin`` has paused."""
        lease.is_pinned = False
        self._wake_for_idle([lease])

    async def write_expired_leases(self, lease: Lease, count: int) -> None:
        """Store ``count`` as a task's ``expired_leases``, unless the lease ends or the task is cancelled first.

        The caller must not have paused the lease's renewals with ``pin``.
        """
        while lease.task.expired_leases != count and not (lease.end_reason or lease.is_cancelled):
            await self._wait_for_requests(lease)
            self._begin_request([lease])
            # Write in a background task, so that the new version is recorded even if the caller is cancelled.
            writing = self._spawn(self._write_expired_leases(lease, count))
            writing.add_done_callback(partial(self._end_request, [lease]))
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
            await self._send([lease], write, is_renewal=False)
        except PermissionDenied:
            self._mark_lost(lease, "forbidden")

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
        lease = self._leases.get(task.id)
        if lease is None or lease.context.task.claims != task.claims:
            return False
        while not lease.end_reason:
            await self._wait_for_requests(lease)
            self._begin_request([lease])
            lease.channel.change_contents(job_header=job_header)
            write = _write_of(lease)
            try:
                error = await commit(write.change)
                await self.read_again([lease])
            finally:
                self._end_request([lease])
            if error is None:
                write.mark_written()
            failed = error.failed if isinstance(error, DependencyError) else ()
            is_outdated = any(part.id == task.id and part.reason == "version" for part in failed)
            if not is_outdated or lease.task.version == write.change.version:
                return error is None
        return False

    # --- uploads --------------------------------------------------------------------------------

    async def upload(
        self, leases: list[Lease], size_bytes: int, send: Callable[[], Awaitable[None]]
    ) -> None:
        """Send a large request by calling ``send``, after all earlier large requests have ended.

        The given leases cannot be renewed during the transfer. So they are first extended by the time that it may take
        to send ``size_bytes`` bytes.

        The caller must have paused the normal renewals of the leases, with ``pin`` or ``_begin_request``. Extending a
        lease changes its task's version, and may reveal that the lease is lost.
        """
        previous = self._last_upload
        own = self._loop.create_future()
        self._last_upload = own
        usual_s = {lease: lease.granted_s for lease in leases}
        try:
            if previous is not None:
                await self._renew_until(previous, leases)
            before = {lease: lease.expires_at for lease in leases}
            # Try twice: if another client has changed a task, the first renewal only learns its new version.
            for _ in range(2):
                if left := [
                    lease for lease in self._held(leases) if lease.expires_at == before[lease]
                ]:
                    await self._spawn(self._renew(left, upload_timeout_s(size_bytes)))
            await send()
        finally:
            own.set_result(None)
            # The leases were extended for the upload. Treat them as having their usual length again, so that they are
            # renewed at the usual interval. The next renewal then shortens them in the cluster too.
            for lease, granted_s in usual_s.items():
                lease.granted_s = granted_s
                lease.expires_at = min(lease.expires_at, self._clock.monotonic() + granted_s)

    async def _renew_until(self, end: asyncio.Future[None], leases: list[Lease]) -> None:
        while not end.done() and (held := self._held(leases)):
            left_s = min([lease.due_at(RENEW_LATEST) for lease in held]) - self._clock.monotonic()
            if left_s <= 0:
                await self._spawn(self._renew(held))
            else:
                timer = self._spawn(self._clock.sleep(left_s))
                await asyncio.wait({end, timer}, return_when=asyncio.FIRST_COMPLETED)
                timer.cancel()
        await asyncio.shield(end)

    def _held(self, leases: list[Lease]) -> list[Lease]:
        return [
            lease
            for lease in leases
            if lease.end_reason != "lost" and self._leases.get(lease.task.id) is lease
        ]

    # --- fallback -------------------------------------------------------------------------------

    def overdue(self, fraction: float) -> list[Lease]:
        """Return the leases that have used up ``fraction`` of their time, and that the fallback thread may renew."""
        now = self._clock.monotonic()
        return [
            lease
            for lease in list(self._leases.values())
            if (lease.is_commit_repeatable or not lease.is_pinned)
            and lease.end_reason is None
            and lease.due_at(fraction) <= now
        ]

    def begin_fallback(self, fraction: float) -> list[Lease]:
        """Hand the overdue leases over to the fallback thread, and return them. Called in that thread."""
        with self._lock:
            self._fallback_began_s = self._clock.monotonic()
            overdue = self.overdue(fraction)
            for lease in overdue:
                lease.is_in_fallback = True
        return overdue

    def end_fallback(self, taken: list[Lease], renewed: list[Task]) -> None:
        """Hand leases back to the event loop, with their renewed versions. Called in the fallback thread."""
        tasks = {task.id: task for task in renewed}
        with self._lock:
            for lease in taken:
                if task := tasks.get(lease.task.id):
                    # Compute the expiry from the time at which the renewal began, because a busy process may read the
                    # response late.
                    self._extend(lease, task, self._fallback_began_s)
                lease.is_in_fallback = False

    def resume_after_fallback(self) -> None:
        """Report cancellations and wake waiting requests after the fallback thread has renewed leases.

        That thread renews leases while the event loop is blocked. This method is called in the event loop.
        """
        for lease in self:
            lease.check_cancelled()
        self._request_done.set()
        self._wake_for_idle(self)

    # --- the renewal loop and the write loop --------------------------------------------------

    async def run(self) -> None:
        """Renew leases and write values until cancelled."""
        self._spawn(self._renew_forever())
        self._spawn(self._write_forever())
        try:
            await self._crashed
        finally:
            for running in self._running:
                running.cancel()
            self._renewal_alarm.cancel()
            self._write_alarm.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background, until ``run`` ends. If it raises, ``run`` raises its error."""

        def on_done(ended: asyncio.Task[None]) -> None:
            self._running.discard(ended)
            error = None if ended.cancelled() else ended.exception()
            if error is not None and not self._crashed.done():
                self._crashed.set_exception(error)

        running = asyncio.create_task(work)
        self._running.add(running)
        running.add_done_callback(on_done)
        return running

    async def _renew_forever(self) -> None:
        while True:
            idle = self._idle_leases()
            now = self._clock.monotonic()
            renew_at = min([lease.due_at(RENEW_LATEST) for lease in idle], default=math.inf)
            if now < renew_at:
                await self._renewal_alarm.sleep_until(renew_at)
                continue
            due = [lease for lease in idle if lease.due_at(RENEW_EARLIEST) <= now]
            self._begin_renewal(due[:MAX_BATCH])

    def _begin_renewal(self, batch: list[Lease]) -> None:
        self._begin_request(batch)
        # Renew in the background, so that other renewals can go on if this one waits for an unavailable shard.
        self._spawn(self._renew(batch)).add_done_callback(partial(self._end_request, batch))

    def watch(self, task: Task) -> None:
        """Poll a claimed task, to notice a cancellation or another client's change long before the next renewal."""
        if not self._watched:
            self._spawn(self._read_watched())
        self._watched.add(task.id)

    async def _read_watched(self) -> None:
        """Poll the watched tasks, to notice a cancellation or a lost lease.

        If a task has changed, its lease is renewed, and the renewal reveals what happened. The polling itself uses
        reads, because unlike renewals they write nothing to the cluster's log.
        """
        while self._watched:
            await self._clock.sleep(WATCH_S)
            leases = [lease for lease in self._idle_leases() if lease.task.id in self._watched]
            for at in range(0, len(leases), MAX_BATCH):
                batch = {
                    (lease.task.id, lease.task.version): lease
                    for lease in leases[at : at + MAX_BATCH]
                }
                ids = [id_ for id_, _ in batch]
                # Ignore errors here. If an error persists, the next renewal gets it too, and logs it.
                with suppress(RaftqError):
                    for task in await self._client.tasks(id=ids, omit_values=True):
                        batch.pop((task.id, task.version), None)
                    if changed := [lease for lease in batch.values() if lease.is_idle()]:
                        self._begin_renewal(changed)
            self._watched &= self._leases.keys()

    async def _renew(self, batch: list[Lease], extra_s: float = 0.0) -> None:
        """Renew leases. A lease is lost if the worker lacks the permission to claim from the task's current queue."""
        tasks = [lease.task for lease in batch]
        lease_s = min(self._lease_s + extra_s, MAX_LEASE_MS / 1_000)

        def renew(key: str) -> Awaitable[Renewed]:
            return self._client.renew(tasks, lease=lease_s, idempotency_key=key)

        try:
            await self._send(batch, renew, is_renewal=True)
        except PermissionDenied:
            if len(batch) == 1:
                self._mark_lost(batch[0], "forbidden")
            else:  # one forbidden task makes the node refuse the whole batch, so try each half
                half = len(batch) // 2
                await self._renew(batch[:half], extra_s)
                await self._renew(batch[half:], extra_s)

    async def _write_forever(self) -> None:
        while True:
            # Clear the flag before reading the leases, so that a value that is set after the read wakes this loop.
            self._is_wakeup_scheduled = False
            idle = self._idle_leases()
            now = self._clock.monotonic()
            next_write_at = min([write_at(lease) for lease in idle], default=math.inf)
            if now < next_write_at:
                await self._write_alarm.sleep_until(next_write_at)
            else:
                await self._write([lease for lease in idle if write_at(lease) <= now][:MAX_BATCH])

    async def _write(self, due: list[Lease]) -> None:
        """Write the new values of these tasks, or as many as fit into one request."""
        batch = first_batch([lease for lease in due if lease.has_unwritten()])
        if not batch:
            return
        writes = ValueWrites(self._client, self._clock, batch, "raise")

        async def send_large() -> None:
            nonlocal writes
            if left := [lease for lease in self._held(batch) if lease.has_unwritten()]:
                writes = ValueWrites(self._client, self._clock, left, "wait")
                await self._send(left, writes.send, is_renewal=False)

        self._begin_request(batch)
        try:
            await self._send(batch, writes.send, is_renewal=False)
            if writes.upload_bytes:
                await self.upload(batch, writes.upload_bytes, send_large)
        finally:
            self._end_request(batch)
        if writes.needs_splitting:
            for lease in batch:
                if lease.is_idle():
                    await self._write([lease])

    def _wake_for_value(self) -> None:
        """Wake the write loop, because a handler has set a value. Thread-safe."""
        if threading.get_ident() == self._thread:
            self._write_alarm.set()
        elif not self._is_wakeup_scheduled:
            self._is_wakeup_scheduled = True
            with suppress(RuntimeError):  # the event loop is closed: the worker has stopped
                self._loop.call_soon_threadsafe(self._write_alarm.set)

    def _wake_for_idle(self, leases: Iterable[Lease]) -> None:
        """Wake the write loop, and if needed the renewal loop, because these leases have become idle.

        When the loops compute how long to sleep, they ignore leases that have a request in progress. So without this
        call, the loops might wake too late for these leases.
        """
        self._write_alarm.set()
        for lease in leases:
            if lease.due_at(RENEW_LATEST) < self._renewal_alarm.at:
                self._renewal_alarm.set()

    def _idle_leases(self) -> list[Lease]:
        return [lease for lease in self._leases.values() if lease.is_idle()]

    # --- requests -----------------------------------------------------------------------------

    def _begin_request(self, batch: list[Lease]) -> None:
        for lease in batch:
            lease.is_in_request = True

    def _end_request(self, batch: list[Lease], _renewing: object = None) -> None:
        for lease in batch:
            lease.is_in_request = False
        self._request_done.set()
        self._wake_for_idle(batch)

    async def _send(self, batch: list[Lease], request: _Request, *, is_renewal: bool) -> None:
        """Send a renewal or a write. Record the new versions, and end the leases that are lost."""
        leases = {lease.task.id: lease for lease in batch}
        sent_versions = {lease.task.id: lease.task.version for lease in batch}
        reply, began_s = await self._retry(request, len(batch))
        with self._lock:
            for task in reply.renewed:
                lease = leases[task.id]
                old_expiry = lease.expires_at
                self._extend(lease, task, began_s)
                if is_renewal:  # the queue's settings may have changed the lease's length
                    lease.granted_s = _remaining_s(task)
                else:  # a write must not postpone the renewal that shortens the lease after an upload
                    lease.expires_at = min(lease.expires_at, old_expiry)
        for lease in batch:
            lease.check_cancelled()
        changed = []
        for lost in reply.lost:
            lease = leases[lost.id]
            if lease.is_in_fallback or lease.task.version != sent_versions[lost.id]:
                # The fallback thread's own renewal may have caused this conflict, so ignore it. If the lease is really
                # lost, the next renewal reports that again.
                continue
            if lost.reason == "version" and lease.follows_changes:
                changed.append(lease)
            else:
                self._mark_lost(lease, lost.reason)
        if changed:
            await self.read_again(changed)

    async def read_again(self, changed: Sequence[Lease]) -> None:
        """Read tasks that other clients have changed, and end the leases that the worker no longer holds."""
        ids = [lease.task.id for lease in changed]
        known_versions = {lease.task.id: lease.task.version for lease in changed}
        claimant = self._client.claimant

        def read(_key: str) -> Awaitable[list[Task]]:
            return self._client.tasks(id=ids, claimant=claimant)

        try:
            tasks, _ = await self._retry(read, len(ids))
        except PermissionDenied:
            # Treat all the tasks as lost. Without its current version, a task can be neither renewed nor committed.
            tasks = []
        held = {task.id: task for task in tasks}
        for lease in changed:
            task = held.get(lease.task.id)
            if task is None or not lease.follows_changes or self._leases.get(task.id) is not lease:
                self._mark_lost(lease, "version")
            elif task.claims > lease.task.claims:  # the response to that claim is still on its way
                self._mark_lost(lease, "reclaimed")
            # Replace ``lease.task`` with ``task`` if ``task`` has a newer version. Also replace it if the cluster was
            # restored from a backup. A restore shows as a version below the one in ``known_versions``, which was
            # recorded before the read.
            elif task.version > lease.task.version or task.version < known_versions[task.id]:
                # Leave ``expires_at`` unchanged, because reading a task does not renew its lease.
                lease.task = task
                lease.check_cancelled()

    async def _retry(self, request: Callable[[str], Awaitable[T]], count: int) -> tuple[T, float]:
        """Retry a request until it succeeds. Return the response and the earliest time it may have been applied.

        Only a missing permission ends the retries, by raising PermissionDenied. Even an unknown access token leads to a
        retry, because a token rotation may be in progress.

        During the retries, the handlers keep running, and calls of ``pin`` wait. If another worker claims one of the
        tasks meanwhile, the final response shows that.
        """
        # The idempotency key. Once an attempt has an unknown outcome, all further attempts reuse that attempt's key.
        key = ""
        began_s = self._clock.monotonic()
        tries = 0
        while True:
            try:
                return await request(key), began_s
            except RaftqError as error:
                if error.code == "forbidden":
                    raise
                if isinstance(error, OutcomeUnknown):
                    key = error.idempotency_key
                # This counter includes failed writes and reads, which have no counters of their own.
                self._stats.failed_renewals += 1
                _log.warning("renewal of %d leases failed, retrying: %s", count, error)
                await self._clock.sleep(RETRY.delay_s(tries))
                tries += 1
                if not key:
                    # All attempts so far have definitely failed, so the request cannot take effect before now.
                    began_s = self._clock.monotonic()

    def _mark_lost(self, lease: Lease, reason: str) -> None:
        if lease.end_reason is None:
            task = lease.task
            cause = _LOSS_REASONS.get(reason, f"lost ({reason})")
            is_late = lease.expires_at < self._clock.monotonic()
            advice = f". Its lease was not renewed in time. {GIL_ADVICE}" if is_late else ""
            text = "task %s of %s was %s: its handler has to stop%s"
            _log.warning(text, task.id, task.queue, cause, advice)
            lease.end("lost")
        elif lease.is_pinned:
            # The worker's shutdown has already set ``end_reason`` to "drain". Change that to "lost", so that the task's
            # commit is not retried forever.
            lease.end_reason = "lost"

    def _extend(self, lease: Lease, task: Task, began_s: float) -> None:
        """Store the renewed ``task`` and its new expiry time in the lease, if the task's version has increased."""
        if task.version > lease.task.version:
            lease.task = msgspec.structs.replace(task, claimed_at=lease.context.task.modified)
            lease.expires_at = began_s + _remaining_s(task)
            self._stats.renewed += 1


def _remaining_s(task: Task) -> float:
    """Return how many seconds of its lease a task had left when the node last modified it."""
    return max(0.001, (task.at - task.modified) / 1_000)


class _Write(NamedTuple):
    lease: Lease
    change: Change
    # The latest value and job header that the handler has set, even if an earlier request has written them.
    contents: Contents
    status: object

    def mark_written(self) -> None:
        self.lease.written = self.contents
        self.lease.written_status = self.status


def write_at(lease: Lease) -> float:
    """Return when to write the value that the handler has set, or infinity if there is no new value."""
    if not lease.has_unwritten():
        return math.inf
    return lease.written_at + max(WRITE_S, _value_bytes(lease) / WRITE_BYTES_PER_S)


def first_batch(leases: list[Lease]) -> list[Lease]:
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
