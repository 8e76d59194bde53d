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
"""

from raftq.client.async_client import AsyncClient
from raftq.transport.clock import Clock
from raftq.worker.leases.renewals import LeaseRenewer
from raftq.worker.leases.requests import LeaseRequests
from raftq.worker.leases.table import LeaseTable
from raftq.worker.leases.uploads import UploadQueue
from raftq.worker.leases.writes import TaskWriter
from raftq.worker.stats import WorkerStats


class LeaseKeeper:
    """The parts that keep the leases of one worker. Each part uses only the ones before it."""

    def __init__(
        self, client: AsyncClient, lease_s: float, clock: Clock, stats: WorkerStats
    ) -> None:
        self.table = LeaseTable(clock, stats)
        self.requests = LeaseRequests(client, clock, stats, self.table)
        self.renewer = LeaseRenewer(client, lease_s, clock, self.table, self.requests)
        self.uploads = UploadQueue(clock, self.table, self.requests, self.renewer)
        self.writer = TaskWriter(client, clock, self.table, self.requests, self.uploads)

    async def run(self) -> None:
        """Renew leases and write values until cancelled."""
        self.requests.spawn(self.renewer.renew_forever())
        self.requests.spawn(self.writer.write_forever())
        try:
            await self.requests.run()
        finally:
            self.table.renewal_alarm.cancel()
            self.table.write_alarm.cancel()
