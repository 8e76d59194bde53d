"""Set the queues of an application to priority order."""

import logging

from msgspec import UNSET

from raftq.client.async_client import AsyncClient
from raftq.errors import PermissionDenied

_log = logging.getLogger("raftq.adapters")


async def configure_priority_order(
    client: AsyncClient, pattern: str, *, is_required: bool = False
) -> None:
    """Order the queues that match ``pattern`` by priority, then FIFO, unless an operator has set an order.

    Raises:
        PermissionDenied: the token may not set the order, and ``is_required`` says that the
            application has asked for one.
    """
    rows = await client.settings(stale=True)
    if any(row.pattern == pattern and row.order is not UNSET for row in rows):
        return
    try:
        await client.configure(pattern, order="priority")
    except PermissionDenied as error:
        if is_required:
            detail = f"the order needs a setting: raftq queues set '{pattern}' --order priority"
            raise PermissionDenied(detail, code=error.code) from error
        _log.warning(
            "tasks are claimed in random order, because %s is not configured: %s", pattern, error
        )
