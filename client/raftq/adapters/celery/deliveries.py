"""Hold claimed tasks for Celery, and renew their leases until it settles them.

As in AMQP, each delivery (one claim of a task) has a tag, and is settled by deleting, releasing or dead-lettering its
task. This module runs in the client's event loop.

Under gevent, the application's tasks can block that loop at any moment. So a thread renews the leases meanwhile, also
those of tasks whose settlement has not been sent yet. It cannot know the tasks of a claim whose response is still
unread, so :meth:`Deliveries.hold_claimed` checks that these are still held.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError
from raftq.model.tasks import Change, Modification, Target, Task
from raftq.wire.durations import Duration
from raftq.wire.names import dead_letter_queue
from raftq.worker.leases.blocked_loop import FallbackRenewer
from raftq.worker.leases.lease import Lease
from raftq.worker.leases.leases import LeaseKeeper
from raftq.worker.outcomes.commits import Committer
from raftq.worker.stats import WorkerStats

# How long close() waits for pending settlements; after that, the leases just expire.
CLOSE_TIMEOUT_S: Final = 5.0
_BLOCKED_ADVICE: Final = (
    "The other tasks of this process wait for it, so run blocking code in threads or processes"
)

_log = logging.getLogger("raftq.adapters")


class Deliveries:
    """The tasks that one consumer has claimed and not yet settled.

    ``open_client`` returns another client of the same cluster, for the thread.
    """

    def __init__(
        self, client: AsyncClient, lease_s: float, open_client: Callable[[], AsyncClient]
    ) -> None:
        def open_as_claimant() -> AsyncClient:
            second = open_client()
            second.claimant = client.claimant
            return second

        self._commits = Committer(client, client.clock, WorkerStats())
        self._leases = LeaseKeeper(client, lease_s, client.clock, WorkerStats())
        self._held: dict[str, Lease] = {}
        self._settling: dict[str, asyncio.Task[None]] = {}  # by tag
        self._renewing = asyncio.create_task(self._renew_forever())
        fallback = FallbackRenewer(self._leases.table, lease_s, open_as_claimant, _BLOCKED_ADVICE)
        self._renewing.add_done_callback(lambda _: fallback.stop())

    def __len__(self) -> int:
        return len(self._held)

    async def _renew_forever(self) -> None:
        try:
            await self._leases.run()
        except Exception:  # only ``close`` awaits this task
            _log.exception("leases are no longer renewed; restart this worker")
            raise

    async def hold_claimed(self, tasks: Sequence[Task], sent_s: float) -> dict[str, Task]:
        """Hold the tasks of a claim that was sent at this monotonic time. Return those that are not lost, by tag.

        The leases may have begun at any time since then. If they may be half over, this waits for their renewal.
        """
        claimed = {self.hold(task, sent_s): task for task in tasks}
        for tag in list(claimed):
            lease = self._held[tag]
            await self._leases.table.wait_unless_fresh(lease)
            if lease.end_reason:
                self._leases.table.drop(lease)
                del self._held[tag], claimed[tag]
        return claimed

    def hold(self, task: Task, claimed_s: float | None = None) -> str:
        """Start renewing the lease of a task that was claimed at that time or just now, and return the delivery's tag.

        The tag includes the task's version. So if the task is delivered again, a late acknowledgement of the first
        delivery cannot settle the second one.
        """
        tag = f"{task.id}@{task.version}"
        lease = self._held[tag] = self._leases.table.hold(task, claimed_s)
        lease.is_commit_repeatable = True
        return tag

    def finish(self, tag: str) -> None:
        """Delete the task in the background. Idempotent."""
        self._settle(tag, None)

    async def finish_and_wait(self, tag: str) -> None:
        """Like :meth:`finish`, but wait until the task is settled. A failure is only logged."""
        self.finish(tag)
        await self.wait_settled([tag])

    def release(self, tag: str, delay: Duration = 0, *, was_started: bool = True) -> None:
        """Release the task. If work on it never began and this was its first claim, the claim is not counted."""

        def change(task: Task) -> Change:
            # A task that counts as claimed no longer expires, and ``rpc://`` releases each result that it has polled.
            is_counted = was_started and not task.expires_ms
            return task.change(delay=delay) if is_counted else task.unclaim(delay=delay)

        self._settle(tag, change)

    def dead_letter(self, tag: str, err: str) -> None:
        """Move the task to its dead-letter queue."""
        self._settle(
            tag, lambda task: task.change(queue=dead_letter_queue(task.queue), delay=0, err=err)
        )

    async def wait_settled(self, tags: Iterable[str] | None = None) -> None:
        """Wait for the pending settlements of these deliveries, or of all. They continue if the caller is cancelled."""
        tags = self._settling if tags is None else tags
        if pending := [self._settling[tag] for tag in tags if tag in self._settling]:
            await asyncio.wait(pending)

    async def close(self) -> None:
        """Release all held tasks, and stop renewing leases."""
        for tag in list(self._held):
            self.release(tag)
        if self._settling:
            await asyncio.wait(self._settling.values(), timeout=CLOSE_TIMEOUT_S)
        for background in (*self._settling.values(), self._renewing):
            background.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._renewing

    def _settle(self, tag: str, change: Callable[[Task], Change] | None) -> None:
        """Start committing a delivery in the background, unless it was settled before."""
        if (lease := self._held.pop(tag, None)) is not None:
            self._settling[tag] = asyncio.create_task(self._commit(lease, change))
            self._settling[tag].add_done_callback(lambda _: self._settling.pop(tag, None))

    async def _commit(self, lease: Lease, change: Callable[[Task], Change] | None) -> None:
        """Stop renewing a task, then apply ``change`` to its latest version. Without ``change``, delete the task."""
        outcome = asyncio.Queue[Exception | None]()
        await self._leases.table.pin(lease)
        while True:
            task = lease.task
            parts = (
                Modification(changes=[change(task)]) if change else Target(task.id, task.version)
            )
            self._commits.submit(parts, outcome.put_nowait)
            if not isinstance(error := await outcome.get(), DependencyError):
                break
            await self._leases.table.pin(lease)
            if lease.task.version == task.version:  # otherwise the thread has renewed the task
                break
        self._leases.table.drop(lease)
        if isinstance(error, DependencyError):
            _log.warning(
                "task %s was lost before it was settled, and may run again: %s", task.id, error
            )
        elif error is not None:
            _log.error("task %s cannot be settled, and may run again: %s", task.id, error)
