"""Hold claimed tasks for another task library, and renew their leases until the library settles them.

As in AMQP, each delivery (one claim of a task) has a tag, and is settled by deleting, releasing or dead-lettering its
task. This module is independent of any particular library, and runs in the client's event loop.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError
from raftq.model.tasks import Change, Modification, Target, Task, next_attempt
from raftq.transport.backoff import Backoff
from raftq.wire.durations import Duration
from raftq.wire.names import dead_letter_queue
from raftq.worker.commits import Committer
from raftq.worker.leases import Lease, LeaseRenewer
from raftq.worker.stats import WorkerStats

RETRY_BACKOFF: Final = Backoff(1.0, 600.0)
# How long close() waits for pending settlements; after that, the leases just expire.
CLOSE_TIMEOUT_S: Final = 5.0

_log = logging.getLogger("raftq.adapters")


class Deliveries:
    """The tasks that one consumer has claimed and not yet settled."""

    def __init__(self, client: AsyncClient, lease_s: float) -> None:
        self._commits = Committer(client, client.clock, WorkerStats())
        self._leases = LeaseRenewer(client, lease_s, client.clock, WorkerStats())
        self._held: dict[str, Lease] = {}
        self._settling: set[asyncio.Task[None]] = set()
        self._renewing = asyncio.create_task(self._leases.run())

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, task: Task) -> str:
        """Start renewing the lease of a task that was just claimed, and return the tag of this delivery.

        The tag includes the task's version. So if the task is delivered again, a late acknowledgement of the first
        delivery cannot settle the second one.
        """
        tag = f"{task.id}@{task.version}"
        self._held[tag] = self._leases.hold(task)
        return tag

    def __contains__(self, tag: str) -> bool:
        return tag in self._held

    def finish(self, tag: str) -> None:
        """Delete the task in the background. Idempotent."""
        self._settle(tag, None)

    async def finish_and_wait(self, tag: str) -> None:
        """Like :meth:`finish`, but wait for the deletion that this call starts. A failure is only logged."""
        settling = self._settle(tag, None)
        if settling is not None:
            await asyncio.wait({settling})  # the deletion continues if the caller is cancelled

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

    def retry(self, tag: str, err: str, max_attempts: int) -> None:
        """Count a failed attempt and release the task with a backoff, or dead-letter it at ``max_attempts`` (1 or more)."""

        def change(task: Task) -> Change:
            attempt = next_attempt(task)
            if attempt >= max_attempts:
                return task.change(
                    queue=dead_letter_queue(task.queue), delay=0, attempt=attempt, err=err
                )
            return task.change(delay=RETRY_BACKOFF.delay_s(task.attempt), attempt=attempt, err=err)

        self._settle(tag, change)

    async def wait_settled(self) -> None:
        """Wait until all pending settlements are done."""
        while self._settling:
            await asyncio.wait(self._settling)

    async def close(self) -> None:
        """Release all held tasks, and stop renewing leases."""
        for tag in list(self._held):
            self.release(tag)
        if self._settling:
            await asyncio.wait(self._settling, timeout=CLOSE_TIMEOUT_S)
        for background in (*self._settling, self._renewing):
            background.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._renewing

    def _settle(
        self, tag: str, change: Callable[[Task], Change] | None
    ) -> "asyncio.Task[None] | None":
        """Start committing a delivery in the background. Return the asyncio task, or None if it was settled before."""
        lease = self._held.pop(tag, None)
        if lease is None:
            return None
        settling = asyncio.create_task(self._commit(lease, change))
        self._settling.add(settling)
        settling.add_done_callback(self._settling.discard)
        return settling

    async def _commit(self, lease: Lease, change: Callable[[Task], Change] | None) -> None:
        """Stop renewing a task, then apply ``change`` to its latest version. Without ``change``, delete the task."""
        await self._leases.freeze(lease)
        task = lease.task
        parts = Modification(changes=[change(task)]) if change else Target(task.id, task.version)
        outcome = asyncio.Queue[Exception | None]()
        self._commits.submit(parts, outcome.put_nowait)
        error = await outcome.get()
        self._leases.drop(lease)
        if isinstance(error, DependencyError):
            _log.warning(
                "task %s was lost before it was settled, and may run again: %s", task.id, error
            )
        elif error is not None:
            _log.error("task %s cannot be settled, and may run again: %s", task.id, error)
