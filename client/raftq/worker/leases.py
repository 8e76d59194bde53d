"""Renew the leases of all tasks of a worker together, when half of the earliest lease has passed.

The same loop writes the values that handlers set while they run, such as progress notes and job steps. A *store* is a
write for which the handler waits, with a callback in ``context.stores``. If a lease is lost, the handler has to stop.

Every renewal and write changes a task's version, and the next request must name the current one. So the loop sends one
at a time. Before a commit, the worker *freezes* the lease: it waits for the request in progress and starts no new one.

While a handler blocks the event loop, a thread *rescues* the leases (:mod:`raftq.worker.blocked_loop`). A rescue skips
frozen leases, but it cannot wait for a request of the blocked loop. So the two can overlap; the higher version wins.
"""

import asyncio
import logging
import math
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from raftq.backoff import Backoff
from raftq.client import AsyncClient
from raftq.clock import Clock
from raftq.errors import Denied, OutcomeUnknown, RaftqError
from raftq.tasks import Renewed, Task
from raftq.values import encode_value
from raftq.worker.handlers import Context
from raftq.worker.stats import WorkerStats
from raftq.worker.value_writes import ValueWrites

T = TypeVar("T")

RENEW_EARLIEST: Final = 1 / 3  # a task joins a renewal once this fraction of its lease has passed
RENEW_LATEST: Final = 1 / 2  # a renewal starts once this fraction of any lease has passed
BATCH_MAX: Final = 1_000  # the most tasks that a node accepts in one renewal
BATCH_BYTES_MAX: Final = 2**20  # the total size of the values that one request writes
WRITE_S: Final = 1.0  # the interval between writes of a task's value, unless a handler waits
WRITE_BYTES_PER_S: Final = 100_000  # a large value is written less often
# The pauses between failed renewals: short, so that several retries fit into the second half of a lease.
RETRY: Final = Backoff(0.05, 1.0)

# "lost": the worker no longer holds the task. "drain": the worker stops, and the time for finishing tasks is over.
Ending = Literal["lost", "drain"]
_Request = Callable[[str], Awaitable[Renewed]]  # sends a renewal or write with an idempotency key

_LOSS_REASONS: Final = {
    "missing": "deleted",
    "version": "cancelled or changed",
    "claimed": "claimed by another worker",
    "forbidden": "denied to the worker's token",
}

_log = logging.getLogger("raftq.worker")


class Lease:
    """One claimed task. ``task`` is its newest version. ``ending`` says why its handler must stop early."""

    __slots__ = (
        "context",
        "ending",
        "expires_at",
        "granted_s",
        "held_since",
        "is_frozen",
        "is_in_request",
        "is_in_rescue",
        "is_replaced",
        "next_store_at",
        "on_end",
        "on_task_changed",
        "task",
        "written",
        "written_at",
    )

    def __init__(self, task: Task, now: float, wake_writer: Callable[[], object]) -> None:
        self.task = task
        self.context = Context(task, wake_writer)
        self.ending: Ending | None = None

        # The times of the lease, by the worker's monotonic clock. Each renewal moves ``expires_at``.
        self.granted_s = max(0.001, (task.at - task.modified) / 1_000)
        self.held_since = now
        self.expires_at = now + self.granted_s

        # A commit is sent only if the lease is frozen and the other two are false.
        self.is_frozen = False  # a commit waits or is in progress
        self.is_in_request = False  # the event loop is renewing, writing or reading the task
        self.is_in_rescue = False  # the rescue thread is renewing the lease

        # The writes of the handler's values.
        self.written: object = UNSET  # the last value from the handler that was written or refused
        self.written_at = -math.inf
        self.next_store_at = -math.inf  # at once, unless a full cluster has just refused a write

        # Set by the task's ``TaskRun``.
        self.on_end: Callable[[], None] | None = None  # called by ``end``
        self.on_task_changed: Callable[[Task], None] | None = None
        """Called when another client has changed the held task. If None, such a change ends the lease."""
        self.is_replaced = False
        """Whether another client has cancelled the task or replaced its value. If so, no more values are written."""

    def end(self, ending: Ending) -> None:
        """Tell the handler to stop early. Only the first call has an effect."""
        if self.ending is None:
            self.ending = ending
            self.context.lost.set()
            self.context.fail_stores()
            if self.on_end is not None:
                self.on_end()

    def is_active(self) -> bool:
        """Return whether the event loop may renew the lease or write the task's value now."""
        return not (self.is_frozen or self.is_in_rescue or self.ending)

    def due_at(self, fraction: float) -> float:
        """Return the time at which ``fraction`` of the lease has passed."""
        return self.expires_at - self.granted_s * (1 - fraction)

    def write_at(self) -> float:
        """Return when to write the value that the handler has set, or infinity if there is no new value."""
        if self.context.stores:  # the handler waits
            return self.next_store_at
        if self.unwritten_value() is UNSET:
            return math.inf
        return self.written_at + max(WRITE_S, self.value_bytes() / WRITE_BYTES_PER_S)

    def value_bytes(self) -> int:
        """Return the size of the task's stored value, as an estimate for the size of the next one."""
        value = self.task.value_json
        return 0 if isinstance(value, UnsetType) else len(value)

    def newest_task(self) -> Task:
        """Return the task with the last value that its handler has set, unless that value cannot be encoded."""
        value = self.unwritten_value()
        if value is UNSET:
            return self.task
        try:
            text, data = encode_value(value)
        except RaftqError as error:
            _log.warning("the new value of task %s was refused: %s", self.task.id, error)
            self.written = value
            return self.task
        return msgspec.structs.replace(self.task, value_json=text, value_bytes=data)

    def unwritten_value(self) -> object:
        """Return the handler's value that still has to be written, or UNSET if there is none."""
        value = self.context.latest_value
        return UNSET if value is self.written or self.is_replaced else value


class LeaseRenewer:
    """Renews the leases of one worker, and writes the values that its handlers set."""

    def __init__(
        self, client: AsyncClient, lease_s: float, clock: Clock, counts: WorkerStats
    ) -> None:
        self._client = client
        self._lease_s = lease_s
        self._clock = clock
        self._counts = counts
        self._leases: dict[str, Lease] = {}  # by task id
        self._request_done = asyncio.Event()  # wakes ``freeze`` after a renewal, write or rescue

        # The rescue thread.
        self._rescue_began_s = 0.0
        self._lock = threading.Lock()
        """Keeps ``begin_rescue`` from taking a lease that is being frozen, and two ``_extend`` from overlapping."""

        # The renewal loop sleeps on ``_wakeup``. Whatever makes a renewal or write due before the alarm must set it.
        self._wakeup = asyncio.Event()
        self._alarm: asyncio.Future[None] | None = None  # sets ``_wakeup`` at ``_alarm_at``
        self._alarm_at = math.inf  # infinity while no alarm is pending
        self._is_wakeup_scheduled = False
        """Whether a handler's thread has already scheduled a wake-up of the renewal loop."""
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()  # the thread of the event loop

    def __iter__(self) -> Iterator[Lease]:
        return iter(list(self._leases.values()))

    def hold(self, task: Task, claimed_s: float | None = None) -> Lease:
        """Start renewing the lease of a task that was claimed at that monotonic time, or just now."""
        now = self._clock.monotonic() if claimed_s is None else claimed_s
        lease = Lease(task, now, self._wake_for_value)
        self._leases[task.id] = lease
        if lease.due_at(RENEW_LATEST) < self._alarm_at:
            self._wakeup.set()
        return lease

    def drop(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        lease.context.fail_stores()
        if self._leases.get(lease.task.id) is lease:
            del self._leases[lease.task.id]

    def try_freeze(self, lease: Lease) -> bool:
        """Freeze a lease without waiting. Return False if a renewal is in progress: then await ``freeze``."""
        with self._lock:
            lease.is_frozen = True
            return not (lease.is_in_request or lease.is_in_rescue)

    async def freeze(self, lease: Lease) -> None:
        """Pause the renewals of a task, and wait for a renewal in progress, so that its version stays the same."""
        with self._lock:
            lease.is_frozen = True
        while lease.is_in_request or lease.is_in_rescue:
            self._request_done.clear()
            await self._request_done.wait()

    def unfreeze(self, lease: Lease) -> None:
        """Resume the renewals of a frozen lease."""
        lease.is_frozen = False
        self._wakeup.set()

    # --- rescue -------------------------------------------------------------------------------

    def overdue(self, fraction: float) -> list[Lease]:
        """Return the leases that should have been renewed: ``fraction`` of them has passed."""
        now = self._clock.monotonic()
        return [
            lease
            for lease in list(self._leases.values())
            if not lease.is_frozen and lease.ending is None and lease.due_at(fraction) <= now
        ]

    def begin_rescue(self, fraction: float) -> list[Lease]:
        """Hand the overdue leases over to the rescue thread, and return them. Called in that thread."""
        with self._lock:
            self._rescue_began_s = self._clock.monotonic()
            overdue = self.overdue(fraction)
            for lease in overdue:
                lease.is_in_rescue = True
        return overdue

    def end_rescue(self, rescued: list[Lease], renewed: list[Task]) -> None:
        """Hand leases back to the event loop, with their renewed versions. Called in the rescue thread."""
        tasks = {task.id: task for task in renewed}
        with self._lock:
            for lease in rescued:
                if task := tasks.get(lease.task.id):
                    # Count from the start of the rescue, because in a busy process the response may be read late.
                    self._extend(lease, task, self._rescue_began_s)
                lease.is_in_rescue = False

    def resume_after_rescue(self) -> None:
        """Resume after a rescue. Called in the event loop."""
        for lease in self:
            if lease.on_task_changed is not None and lease.ending is None:
                lease.on_task_changed(
                    lease.task
                )  # the thread may have read another client's change
        self._request_done.set()
        self._wakeup.set()

    # --- the renewal loop ---------------------------------------------------------------------

    async def run(self) -> None:
        """Renew leases and write values until cancelled."""
        try:
            await self._renew_forever()
        finally:
            if self._alarm is not None:
                self._alarm.cancel()

    async def _renew_forever(self) -> None:
        while True:
            # Reset the flag first, so that a value set from now on wakes the loop.
            self._is_wakeup_scheduled = False
            self._wakeup.clear()
            active = self._active()
            if not active:
                await self._wakeup.wait()
                continue
            renew_at = min(lease.due_at(RENEW_LATEST) for lease in active)
            write_at = min(lease.write_at() for lease in active)
            await self._wait_until(min(renew_at, write_at))
            # Leases and values may have changed during the wait. If nothing is due, the loop just starts over.
            now = self._clock.monotonic()
            if renew_at <= now:
                batch = [lease for lease in self._active() if lease.due_at(RENEW_EARLIEST) <= now]
                await self._renew(batch[:BATCH_MAX])
            elif batch := [lease for lease in self._active() if lease.write_at() <= now]:
                await self._write(batch)

    async def _renew(self, batch: list[Lease]) -> None:
        """Renew leases. Those of a queue on which the token has lost its right are lost."""
        try:
            await self._send_batch(batch, self._renew_request)
        except Denied:
            queues = {lease.task.queue for lease in batch}
            if len(queues) == 1:
                for lease in batch:
                    self._mark_lost(lease, "forbidden")
                return
            for queue in queues:  # one such queue makes the node refuse the whole batch
                await self._renew([x for x in batch if x.task.queue == queue and x.is_active()])

    async def _write(self, leases: Sequence[Lease]) -> None:
        """Write the values that handlers have set, or as many as fit into one request."""
        batch = []
        for lease in leases[:BATCH_MAX]:
            store_count = len(lease.context.stores)
            if lease.unwritten_value() is UNSET:  # already written, or replaced by another client
                lease.context.resolve_stores(store_count)
            else:
                batch.append(lease)
        batch = _first_batch(batch)
        writes = ValueWrites(self._client, self._clock, self._lease_s, retry_s=WRITE_S)
        await self._send_batch(batch, writes.prepare)
        # If several values were refused, retry them one by one, so that a bad value does not block the others.
        for lease in writes.refused_together:
            if lease.is_active():
                await self._write([lease])

    async def _wait_until(self, at: float) -> None:
        """Wait until ``at``, or until ``_wakeup`` is set. An alarm that is pending for an earlier time is kept."""
        if at <= self._clock.monotonic():
            return

        def wake(alarm: asyncio.Future[None]) -> None:
            if not alarm.cancelled():
                self._alarm_at = math.inf
                self._wakeup.set()

        if at < self._alarm_at:
            if self._alarm is not None:
                self._alarm.cancel()
            self._alarm, self._alarm_at = asyncio.ensure_future(self._clock.sleep_until(at)), at
            self._alarm.add_done_callback(wake)
        await self._wakeup.wait()

    def _wake_for_value(self) -> None:
        """Wake the renewal loop, because a handler has set a value. Thread-safe."""
        if threading.get_ident() == self._thread:
            self._wakeup.set()
        elif not self._is_wakeup_scheduled:
            self._is_wakeup_scheduled = True
            with suppress(RuntimeError):  # the event loop is closed: the worker has stopped
                self._loop.call_soon_threadsafe(self._wakeup.set)

    def _active(self) -> list[Lease]:
        return [lease for lease in self._leases.values() if lease.is_active()]

    # --- requests -----------------------------------------------------------------------------

    async def _send_batch(
        self, batch: list[Lease], build_request: Callable[[list[Lease]], _Request]
    ) -> None:
        """Send one renewal or write for a batch of tasks, and record their new versions."""
        if not batch:
            return
        for lease in batch:
            lease.is_in_request = True
        self._request_done.clear()
        versions = {lease.task.id: lease.task.version for lease in batch}
        try:
            renewed, began_s = await self._retry(build_request(batch), len(batch))
            if build_request == self._renew_request:
                leases = {lease.task.id: lease for lease in batch}
                for task in renewed.renewed:  # the queue's settings may have changed the length
                    leases[task.id].granted_s = max(0.001, (task.at - task.modified) / 1_000)
            if changed := self._apply_reply(batch, versions, renewed, began_s):
                await self.read_again(changed)
        finally:
            for lease in batch:
                lease.is_in_request = False
            self._request_done.set()

    def _renew_request(self, batch: list[Lease]) -> _Request:
        tasks = [lease.task for lease in batch]
        return lambda key: self._client.renew(tasks, lease=self._lease_s, idempotency_key=key)

    async def read_again(self, changed: Sequence[Lease]) -> None:
        """Read tasks that other clients have changed, and end the leases that the worker no longer holds."""
        ids = [lease.task.id for lease in changed]
        claimant = self._client.claimant

        def read(_key: str) -> Awaitable[list[Task]]:
            return self._client.tasks(id=ids, claimant=claimant, limit=len(ids))

        try:
            tasks, _ = await self._retry(read, len(ids))
        except Denied:
            tasks = []  # without its version, a task can be neither renewed nor committed
        held = {task.id: task for task in tasks}
        for lease in changed:
            task = held.get(lease.task.id)
            if (
                task is None
                or lease.on_task_changed is None
                or self._leases.get(task.id) is not lease
            ):
                self._mark_lost(lease, "version")
            elif task.version > lease.task.version:
                lease.task = task  # the lease's expiry time stays the same
                lease.on_task_changed(task)

    async def _retry(self, request: Callable[[str], Awaitable[T]], count: int) -> tuple[T, float]:
        """Retry a request until it succeeds. Return the response and the earliest time at which it may have been done.

        Only a missing right ends the retries: it raises Denied. An unknown token does not, because a rotated token will
        soon be in its file. Meanwhile the handlers keep running, and ``freeze`` waits. If another worker has claimed a
        task by then, the response says so.
        """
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
                self._counts.failed_renewals += 1  # writes and reads count as renewals here
                _log.warning("renewal of %d leases failed, trying again: %s", count, error)
                await self._clock.sleep(RETRY.pause_s(tries))
                tries += 1
                if not key:  # nothing was done yet
                    began_s = self._clock.monotonic()

    def _apply_reply(
        self, batch: list[Lease], versions: dict[str, int], renewed: Renewed, began_s: float
    ) -> list[Lease]:
        """Record new versions and end lost leases. Return the leases whose tasks changed but may still be held.

        ``versions`` has the version of each task, by id, at the time when the request was sent.
        """
        leases = {lease.task.id: lease for lease in batch}
        with self._lock:
            for task in renewed.renewed:
                self._extend(leases[task.id], task, began_s)
        changed = []
        for lost in renewed.lost:
            lease = leases[lost.id]
            if lease.is_in_rescue or lease.task.version != versions[lost.id]:
                continue  # the rescue thread has taken over this lease, or renewed it already
            if lost.reason == "version" and lease.on_task_changed is not None:
                changed.append(lease)
            else:
                self._mark_lost(lease, lost.reason)
        return changed

    def _mark_lost(self, lease: Lease, reason: str) -> None:
        if lease.ending is None:
            task, cause = lease.task, _LOSS_REASONS[reason]
            _log.warning(
                "task %s of %s was %s: its handler has to stop", task.id, task.queue, cause
            )
            lease.end("lost")

    def _extend(self, lease: Lease, task: Task, began_s: float) -> None:
        """Record a renewed version, unless the rescue thread or the event loop has already recorded a newer one."""
        if task.version > lease.task.version:
            lease.task = task
            lease.expires_at = began_s + (task.at - task.modified) / 1_000
            self._counts.renewed += 1


def _first_batch(batch: list[Lease]) -> list[Lease]:
    """Return the first leases whose values fit into one request; always at least one."""
    totals = accumulate([lease.value_bytes() for lease in batch])
    fitting = [
        lease for lease, total in zip(batch, totals, strict=True) if total <= BATCH_BYTES_MAX
    ]
    return fitting or batch[:1]
