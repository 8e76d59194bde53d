"""Send large commits and writes one at a time, with leases that outlast the transfer.

A large commit or write can take longer than a lease, and its leases cannot be renewed while it is in flight. So a
worker sends one such request at a time, and extends its leases first. Requests that wait for their turn keep normal
leases, which expire soon after a crash.
"""

import asyncio
from collections.abc import Awaitable, Callable

from raftq.transport.clock import Clock
from raftq.transport.uploads import upload_timeout_s
from raftq.worker.leases.lease import RENEW_LATEST, Lease
from raftq.worker.leases.renewals import LeaseRenewer
from raftq.worker.leases.requests import LeaseRequests
from raftq.worker.leases.table import LeaseTable


class UploadQueue:
    """The line in which a worker's large requests wait."""

    def __init__(
        self, clock: Clock, table: LeaseTable, requests: LeaseRequests, renewer: LeaseRenewer
    ) -> None:
        self._clock = clock
        self._table = table
        self._requests = requests
        self._renewer = renewer
        self._last_upload: asyncio.Future[None] | None = None  # done when the line is empty

    async def upload(
        self, leases: list[Lease], size_bytes: int, send: Callable[[], Awaitable[None]]
    ) -> None:
        """Send a large request by calling ``send``, after all earlier large requests have ended.

        The given leases cannot be renewed during the transfer. So they are first extended by the time that it may take
        to send ``size_bytes`` bytes.

        The caller must have paused the normal renewals of the leases, with ``pin`` or ``begin_request``. Extending a
        lease changes its task's version, and may reveal that the lease is lost.
        """
        previous = self._last_upload
        own = asyncio.get_running_loop().create_future()
        self._last_upload = own
        usual_s = {lease: lease.granted_s for lease in leases}
        try:
            if previous is not None:
                await self._renew_until(previous, leases)
            before = {lease: lease.expires_at for lease in leases}
            # Try twice: if another client has changed a task, the first renewal only learns its new version.
            for _ in range(2):
                held = self._table.still_held(leases)
                if left := [lease for lease in held if lease.expires_at == before[lease]]:
                    renewal = self._renewer.renew(left, upload_timeout_s(size_bytes))
                    await self._requests.spawn(renewal)
            await send()
        finally:
            own.set_result(None)
            # The leases were extended for the upload. Treat them as having their usual length again, so that they are
            # renewed at the usual interval. The next renewal then shortens them in the cluster too.
            for lease, granted_s in usual_s.items():
                lease.granted_s = granted_s
                lease.expires_at = min(lease.expires_at, self._clock.monotonic() + granted_s)

    async def _renew_until(self, end: asyncio.Future[None], leases: list[Lease]) -> None:
        while not end.done() and (held := self._table.still_held(leases)):
            left_s = min([lease.due_at(RENEW_LATEST) for lease in held]) - self._clock.monotonic()
            if left_s <= 0:
                await self._requests.spawn(self._renewer.renew(held))
            else:
                timer = self._requests.spawn(self._clock.sleep(left_s))
                await asyncio.wait({end, timer}, return_when=asyncio.FIRST_COMPLETED)
                timer.cancel()
        await asyncio.shield(end)
