"""Renew the leases of a worker from its supervisor, while a function holds that worker's GIL."""

import asyncio
import logging
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import RaftqError
from raftq.worker.leases.blocked_loop import CHECKS_PER_LEASE
from raftq.worker.leases.lease import RENEW_LATEST
from raftq.worker.leases.requests import MAX_BATCH
from raftq.worker.shared_state import Claim, SharedState

_log: Final = logging.getLogger("raftq.supervisor")


class BusyLeases:
    """The leases of one worker, as its supervisor renews them."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._cancelled: list[Claim] = []  # as of the last renewal

    def are_cancelled(self) -> bool:
        """Return whether the last renewal has found all current tasks of the worker cancelled."""
        claims = set(self._shared.claims())
        return bool(claims) and claims.issubset(self._cancelled)

    async def renew_and_rest(self, pid: int) -> None:
        """Connect as the worker, and renew its overdue leases. Return when it is time to check them again."""
        claimant, lease_s, urls, credentials = self._shared.login
        try:
            async with AsyncClient(urls, credentials=credentials, claimant=claimant) as client:
                if count := await self.renew_overdue(client):
                    text = "a function holds the GIL of process %d; leases renewed: %d"
                    _log.info(text, pid, count)
        except RaftqError as error:
            _log.warning("cannot renew the leases of process %d, whose GIL is held: %s", pid, error)
        await asyncio.sleep(lease_s / CHECKS_PER_LEASE)

    async def renew_overdue(self, client: AsyncClient) -> int:
        """Renew only the leases that the worker should have renewed, because each new version costs it a request."""
        claims = {claim.task_id: claim for claim in self._shared.claims()}
        if not claims:
            return 0
        tasks = await client.tasks(id=claims, claimant=client.claimant, omit_values=True)
        held = [task for task in tasks if claims[task.id].is_current(task, client.claimant)]
        self._cancelled = [claims[task.id] for task in held if task.cancelled]
        lease_s = self._shared.login.lease_s
        due_ms = await client.time() + lease_s * (1 - RENEW_LATEST) * 1_000
        due = [task for task in held if task.at < due_ms]
        for at in range(0, len(due), MAX_BATCH):
            await client.renew(due[at : at + MAX_BATCH], lease=lease_s)
        return len(due)
