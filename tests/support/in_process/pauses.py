"""Run a service's real ``FreezeGuard`` without waiting for its interval."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final
from unittest.mock import patch

from raftq_cluster.core.tables.idempotency import WINDOW_MS
from raftq_cluster.service.service import Service

PAUSE_MS: Final = WINDOW_MS + 20_000
# Unlike 0, this takes a timer, and so as many iterations of the event loop as the real interval does at least.
_INTERVAL_S: Final = 1e-9


@asynccontextmanager
async def guarded(service: Service) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Run the guard. Yield a function that waits until it has seen the current time, and has acted on it."""

    async def checked() -> None:
        for _ in range(
            4
        ):  # one interval to notice a pause, two to drop the requests, and one in progress
            await asyncio.sleep(_INTERVAL_S)

    with patch("raftq_cluster.service.freeze_guard.CHECK_INTERVAL_S", _INTERVAL_S):
        guarding = asyncio.create_task(service.shared.freeze_guard.run())
        try:
            await checked()
            yield checked
        finally:
            guarding.cancel()
