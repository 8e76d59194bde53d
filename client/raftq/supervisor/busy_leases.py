"""Renew the leases of a worker from its supervisor, while a function holds that worker's GIL."""

import asyncio
import logging
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import RaftqError
from raftq.worker.leases.blocked_loop import CHECKS_PER_LEASE
from raftq.worker.leases.leases import MAX_BATCH, RENEW_LATEST
from raftq.worker.shared_state import SharedState

_log: Final = logging.getLogger("raftq.supervisor")


async def renew_and_rest(pid: int, shared: SharedState) -> None:
    """Connect as the worker, and renew its overdue leases. Return when it is time to check them again."""
    claimant, lease_s, urls, credentials = shared.login
    try:
        async with AsyncClient(urls, credentials=credentials, claimant=claimant) as client:
            if count := await renew_overdue(client, shared):
                _log.info("a function holds the GIL of process %d; leases renewed: %d", pid, count)
    except RaftqError as error:
        _log.warning("cannot renew the leases of process %d, whose GIL is held: %s", pid, error)
    await asyncio.sleep(lease_s / CHECKS_PER_LEASE)


async def renew_overdue(client: AsyncClient, shared: SharedState) -> int:
    """Renew only the leases that the worker should have renewed, because each new version costs it a request."""
    claims, lease_s = {it.task_id: it for it in shared.claims()}, shared.login.lease_s
    if not claims:
        return 0
    held = await client.tasks(
        id=claims, claimant=client.claimant, limit=len(claims), omit_values=True
    )
    due_ms = await client.time() + lease_s * (1 - RENEW_LATEST) * 1_000
    due = [it for it in held if it.at < due_ms and claims[it.id].is_current(it, client.claimant)]
    for at in range(0, len(due), MAX_BATCH):
        await client.renew(due[at : at + MAX_BATCH], lease=lease_s)
    return len(due)
