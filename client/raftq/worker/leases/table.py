"""The leases that a worker holds, and which request may use each. It sends nothing itself."""

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from raftq.model.tasks import Task
from raftq.transport.clock import Clock
from raftq.worker.leases import os_threads
from raftq.worker.leases.alarm import Alarm
from raftq.worker.leases.lease import RENEW_LATEST, Lease, remaining_s
from raftq.worker.stats import WorkerStats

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

_log = logging.getLogger("raftq.worker")


class LeaseTable:
    """The leases of one worker. Create it in the worker's event loop."""

    def __init__(self, clock: Clock, stats: WorkerStats) -> None:
        self._clock = clock
        self._stats = stats
        self._leases: dict[str, Lease] = {}  # by task id
        # This event is set whenever a renewal or a write ends. The method ``pin`` waits on it.
        self._request_done = asyncio.Event()

        # The start time of the fallback thread's latest renewal. That thread renews leases while the event loop is
        # blocked.
        self._fallback_began_s = 0.0
        self._lock = os_threads.new_lock()
        """Prevents races between the event loop and the fallback thread, which renews leases if the loop is blocked.

        The fallback thread must not take a lease whose commit is just starting. Also, the thread and the loop must not
        record a new task version (``_extend``) at the same time.
        """

        # The loop that renews leases and the loop that writes values sleep on these alarms.
        self.renewal_alarm = Alarm(clock)
        self.write_alarm = Alarm(clock)

    def __iter__(self) -> Iterator[Lease]:
        return iter(list(self._leases.values()))

    def get(self, id_: str) -> Lease | None:
        """Return the lease of the latest claim of a task, or None if the worker does not hold the task."""
        return self._leases.get(id_)

    def idle(self) -> list[Lease]:
        """Return the leases for which a renewal or a write may start now."""
        return [lease for lease in self._leases.values() if lease.is_idle()]

    def still_held(self, leases: list[Lease]) -> list[Lease]:
        """Return those of ``leases`` that are neither lost nor dropped."""
        return [
            lease
            for lease in leases
            if lease.end_reason != "lost" and self._leases.get(lease.task.id) is lease
        ]

    def hold(self, task: Task, claimed_s: float | None = None) -> Lease:
        """Start renewing the lease of a task. ``claimed_s`` is the monotonic time of its claim, by default now."""
        now = self._clock.monotonic() if claimed_s is None else claimed_s
        # If this worker still runs an earlier claim of the task, stop that run. The node would normally refuse that
        # run's commit as outdated. But after a restore from a backup, both claims can have the same version.
        if (earlier := self._leases.get(task.id)) is not None and not earlier.is_pinned:
            self.mark_lost(earlier, "reclaimed")
        lease = Lease(task, now, self.write_alarm.set_from_any_thread)
        self._leases[task.id] = lease
        if lease.due_at(RENEW_LATEST) < self.renewal_alarm.at:
            self.renewal_alarm.set()
        return lease

    def drop(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        if self._leases.get(lease.task.id) is lease:
            del self._leases[lease.task.id]

    def mark_lost(self, lease: Lease, reason: str) -> None:
        """End a lease that the worker no longer holds, and log why."""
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

    def record(
        self, renewed: list[tuple[Lease, Task]], began_s: float, *, is_renewal: bool
    ) -> None:
        """Store the tasks that a renewal or a write has returned. It was applied no earlier than ``began_s``."""
        with self._lock:
            for lease, task in renewed:
                old_expiry = lease.expires_at
                self._extend(lease, task, began_s)
                if is_renewal:  # the queue's settings may have changed the lease's length
                    lease.granted_s = remaining_s(task)
                else:  # a write must not postpone the renewal that shortens the lease after an upload
                    lease.expires_at = min(lease.expires_at, old_expiry)

    def _extend(self, lease: Lease, task: Task, began_s: float) -> None:
        """Store the renewed ``task`` and its new expiry time in the lease, if the task's version has increased."""
        if task.version > lease.task.version:
            lease.task = msgspec.structs.replace(task, claimed_at=lease.context.task.modified)
            lease.expires_at = began_s + remaining_s(task)
            self._stats.renewed += 1

    # --- one request at a time ------------------------------------------------------------------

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
        await self.wait_for_requests(lease)

    def unpin(self, lease: Lease) -> None:
        """Resume the renewals of a lease, which ``pin`` or ``try_pin`` has paused."""
        lease.is_pinned = False
        self._wake_for_idle([lease])

    def begin_request(self, batch: list[Lease]) -> None:
        """Keep other renewals and writes of these leases from starting, until ``end_request``."""
        for lease in batch:
            lease.is_in_request = True

    def end_request(self, batch: list[Lease]) -> None:
        """Let the next request about these leases start."""
        for lease in batch:
            lease.is_in_request = False
        self._request_done.set()
        self._wake_for_idle(batch)

    async def wait_for_requests(self, lease: Lease) -> None:
        """Wait until no renewal or write of a lease is in progress."""
        while lease.is_in_request or lease.is_in_fallback:
            self._request_done.clear()
            await self._request_done.wait()

    async def wait_unless_fresh(self, lease: Lease, fraction: float = RENEW_LATEST) -> None:
        """Wait for renewals until less than ``fraction`` of a lease has passed, or the lease is lost."""
        while not lease.end_reason and lease.due_at(fraction) <= self._clock.monotonic():
            self._request_done.clear()
            await self._request_done.wait()

    def _wake_for_idle(self, leases: Iterable[Lease]) -> None:
        """Wake the write loop, and if needed the renewal loop, because these leases have become idle.

        When the loops compute how long to sleep, they ignore leases that have a request in progress. So without this
        call, the loops might wake too late for these leases.
        """
        self.write_alarm.set()
        for lease in leases:
            if lease.due_at(RENEW_LATEST) < self.renewal_alarm.at:
                self.renewal_alarm.set()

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
