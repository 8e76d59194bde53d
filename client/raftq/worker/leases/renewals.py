"""Renew leases before they expire, and early if a watched task has changed."""

import math
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import PermissionDenied, RaftqError
from raftq.model.tasks import Renewed, Task
from raftq.transport.clock import Clock
from raftq.wire.names import MAX_LEASE_MS
from raftq.worker.leases.lease import RENEW_LATEST, Lease
from raftq.worker.leases.requests import MAX_BATCH, LeaseRequests
from raftq.worker.leases.table import LeaseTable

# When one lease needs renewal, the same request renews all leases that have used at least this fraction of their time.
RENEW_EARLIEST: Final = 1 / 3
# The interval at which the tasks given to ``LeaseRenewer.watch`` are polled for cancellations and changes.
WATCH_S: Final = 0.5


class LeaseRenewer:
    """Renews the leases in ``table`` for ``lease_s`` seconds at a time."""

    def __init__(
        self,
        client: AsyncClient,
        lease_s: float,
        clock: Clock,
        table: LeaseTable,
        requests: LeaseRequests,
    ) -> None:
        self._client = client
        self._lease_s = lease_s
        self._clock = clock
        self._table = table
        self._requests = requests
        self._watched: set[str] = set()  # the ids of the tasks that ``watch`` polls

    async def renew_forever(self) -> None:
        """Renew each lease when it is due."""
        while True:
            idle = self._table.idle()
            now = self._clock.monotonic()
            renew_at = min([lease.due_at(RENEW_LATEST) for lease in idle], default=math.inf)
            if now < renew_at:
                await self._table.renewal_alarm.sleep_until(renew_at)
                continue
            due = [lease for lease in idle if lease.due_at(RENEW_EARLIEST) <= now]
            self._begin_renewal(due[:MAX_BATCH])

    def _begin_renewal(self, batch: list[Lease]) -> None:
        # Renew in the background, so that other renewals can go on if this one waits for an unavailable shard.
        self._requests.start(batch, self.renew(batch))

    def watch(self, task: Task) -> None:
        """Poll a claimed task, to notice a cancellation or another client's change long before the next renewal."""
        if not self._watched:
            self._requests.spawn(self._read_watched())
        self._watched.add(task.id)

    async def _read_watched(self) -> None:
        """Poll the watched tasks, to notice a cancellation or a lost lease.

        If a task has changed, its lease is renewed, and the renewal reveals what happened. The polling itself uses
        reads, because unlike renewals they write nothing to the cluster's log.
        """
        while self._watched:
            await self._clock.sleep(WATCH_S)
            leases = [lease for lease in self._table.idle() if lease.task.id in self._watched]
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
            self._watched &= {lease.task.id for lease in self._table}

    async def renew(self, batch: list[Lease], extra_s: float = 0.0) -> None:
        """Renew leases. A lease is lost if the worker lacks the permission to claim from the task's current queue."""
        tasks = [lease.task for lease in batch]
        lease_s = min(self._lease_s + extra_s, MAX_LEASE_MS / 1_000)

        def renew(key: str) -> Awaitable[Renewed]:
            return self._client.renew(tasks, lease=lease_s, idempotency_key=key)

        try:
            await self._requests.send(batch, renew, is_renewal=True)
        except PermissionDenied:
            if len(batch) == 1:
                self._table.mark_lost(batch[0], "forbidden")
            else:  # one forbidden task makes the node refuse the whole batch, so try each half
                half = len(batch) // 2
                await self.renew(batch[:half], extra_s)
                await self.renew(batch[half:], extra_s)
