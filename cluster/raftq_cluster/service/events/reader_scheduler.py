"""Limit the total CPU time of clients' searches through events, and run those searches one at a time."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import Final

# All event readers together may use this fraction of a CPU core. If they need more, they fall behind.
MAX_CPU_FRACTION: Final = 0.1
# Readers may exceed that fraction briefly. They pause only after they have also used up the CPU budget of the next
# ``BURST_S`` seconds.
BURST_S: Final = 1.0


class ReaderScheduler:
    """Gives a time slice to one event reader at a time. Between two slices, other requests are served.

    Four locks keep one tenant's readers, or many lagging readers, from crowding out the others. Before it searches, a
    reader acquires them in this order:

    1. its tenant's lock for readers that are far behind,
    2. the global lock for readers that are far behind,
    3. its tenant's lock,
    4. the global lock for searching.

    A reader that is up to date skips the first two locks.
    """

    def __init__(self) -> None:
        self._behind_by_tenant: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._behind = asyncio.Lock()
        self._by_tenant: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._searching = asyncio.Lock()
        # Readers have used up their CPU budget until this event-loop time. With a budget of 10 %, each 1 ms of
        # searching adds 10 ms to this time. Readers pause while this time is more than ``BURST_S`` in the future.
        self._used_until = 0.0
        self._is_closed = False

    def close(self) -> None:
        """Stop throttling, because the node is stopping."""
        self._is_closed = True

    @asynccontextmanager
    async def wait_for_slot(self, tenant: str, *, is_behind: bool) -> AsyncIterator[None]:
        """Wait for a time slice, which lasts until the context exits.

        Do not await inside the context, because its whole duration is charged as CPU time.
        """
        async with (
            self._behind_by_tenant[tenant] if is_behind else nullcontext(),
            self._behind if is_behind else nullcontext(),
            self._by_tenant[tenant],
            self._searching,
        ):
            loop = asyncio.get_running_loop()
            pause_s = 0.0 if self._is_closed else self._used_until - BURST_S - loop.time()
            await asyncio.sleep(max(0.0, pause_s))
            began_at = loop.time()
            try:
                yield
            finally:
                slice_s = loop.time() - began_at
                self._used_until = max(self._used_until, began_at) + slice_s / MAX_CPU_FRACTION
