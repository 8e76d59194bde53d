"""Send requests about held tasks until they succeed, and record what the replies say about the leases."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final, TypeVar

from raftq.client.async_client import AsyncClient
from raftq.errors import OutcomeUnknown, PermissionDenied, RaftqError
from raftq.model.tasks import Renewed, Task
from raftq.transport.backoff import Backoff
from raftq.transport.clock import Clock
from raftq.worker.leases.lease import Lease
from raftq.worker.leases.table import LeaseTable
from raftq.worker.stats import WorkerStats

T = TypeVar("T")

MAX_BATCH: Final = 1_000  # a node's limit on the tasks in one renewal
# The backoff between failed renewals. A renewal may start with only half of the lease left, so the backoff is short
# enough for several retries in that time.
RETRY: Final = Backoff(0.05, 1.0)

_Request = Callable[[str], Awaitable[Renewed]]  # sends a renewal or write with an idempotency key

_log = logging.getLogger("raftq.worker")


class LeaseRequests:
    """Sends the requests for the leases in ``table``, and owns the background tasks that do so."""

    def __init__(
        self, client: AsyncClient, clock: Clock, stats: WorkerStats, table: LeaseTable
    ) -> None:
        self._client = client
        self._clock = clock
        self._stats = stats
        self._table = table
        self._running: set[asyncio.Task[None]] = set()  # the background tasks from ``spawn``
        self._crashed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        """Wait until cancelled, or until a background task raises. Then cancel all background tasks."""
        try:
            await self._crashed
        finally:
            for running in self._running:
                running.cancel()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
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

    def start(self, batch: list[Lease], request: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a renewal or a write in the background. No other one starts for these leases until it has ended."""
        self._table.begin_request(batch)
        running = self.spawn(request)
        running.add_done_callback(lambda _: self._table.end_request(batch))
        return running

    async def send(self, batch: list[Lease], request: _Request, *, is_renewal: bool) -> None:
        """Send a renewal or a write. Record the new versions, and end the leases that are lost."""
        leases = {lease.task.id: lease for lease in batch}
        sent_versions = {lease.task.id: lease.task.version for lease in batch}
        reply, began_s = await self._retry(request, len(batch))
        renewed = [(leases[task.id], task) for task in reply.renewed]
        self._table.record(renewed, began_s, is_renewal=is_renewal)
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
                self._table.mark_lost(lease, lost.reason)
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
            if task is None or not lease.follows_changes or self._table.get(task.id) is not lease:
                self._table.mark_lost(lease, "version")
            elif task.claims > lease.task.claims:  # the response to that claim is still on its way
                self._table.mark_lost(lease, "reclaimed")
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
