"""Set the queues of an application to priority order."""

import logging

from msgspec import UNSET

from raftq.client.async_client import AsyncClient
from raftq.errors import PermissionDenied

_log = logging.getLogger("raftq.adapters")


async def configure_priority_order(client: AsyncClient, pattern: str) -> None:
    """Order the queues that match ``pattern`` by priority, then FIFO, unless an operator has set an order."""
    rows = await client.settings(stale=True)
    if any(row.pattern == pattern and row.order is not UNSET for row in rows):
        return
    try:
        await client.configure(pattern, order="priority")
    except PermissionDenied as error:
        _log.warning(
            "tasks are claimed in random order, because %s is not configured: %s", pattern, error
        )
