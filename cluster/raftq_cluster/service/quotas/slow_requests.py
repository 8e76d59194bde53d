"""Start one slow request in each iteration of the event loop, so that short requests run in between.

A request is slow if it blocks the loop for milliseconds, as a long list or a modification with many parts does.

The tenant of a request is the name of its client's token, and tenants are served round-robin. A tenant with
``MAX_IN_PROGRESS`` requests in progress waits until one of them ends, because its entries in the log delay the later
requests of all other clients. On a node without tokens, the only tenant is "", which has no such limit.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from raftq_cluster.net.round_robin import RoundRobin
from raftq_cluster.process_memory import wait_any

MAX_IN_PROGRESS: Final = 4  # requests of one tenant between ``began`` and ``ended``
# Threads that all tenants can use together. The rest of the event loop's pool is for snapshots and identity providers.
MAX_THREADS: Final = 2

T = TypeVar("T")


class FairScheduler:
    """Decides which slow request starts next. Use it from one event loop only.

    Only :meth:`hold_slot` counts a request as in progress. With the other methods, call :meth:`began` yourself.
    """

    def __init__(self) -> None:
        self._waiting = RoundRobin[str, Callable[[], None]]()
        self._in_progress: Counter[str] = Counter()
        # Whether a slow request has to wait for a later iteration of the event loop. If so, ``_start_next`` is
        # scheduled.
        self._is_taken = False

    def began(self, tenant: str) -> None:
        """Record that a slow request of this tenant is in progress. Call :meth:`ended` when it is done."""
        self._in_progress[tenant] += 1

    def ended(self, tenant: str) -> None:
        """Record that a slow request of this tenant has ended."""
        self._in_progress[tenant] -= 1
        if self._waiting and not self._is_taken:
            self._close_slot()

    def schedule(self, tenant: str, start: Callable[[], None]) -> None:
        """Schedule ``start`` to be called in one of the next slots."""
        self._waiting.add(tenant, start)
        if not self._is_taken:
            self._close_slot()

    async def wait_for_slot(self, tenant: str) -> None:
        """Take the current slot if it is free and the tenant is below its limit; otherwise wait for a later one."""
        if self._is_taken or self._is_at_limit(tenant):
            slot: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.schedule(tenant, partial(_grant, slot))
            await slot
        else:
            self._close_slot()

    @asynccontextmanager
    async def hold_slot(self, tenant: str) -> AsyncIterator[None]:
        """Wait for a slot, and count the request as in progress until the context exits."""
        await self.wait_for_slot(tenant)
        self.began(tenant)
        try:
            yield
        finally:
            self.ended(tenant)

    def _is_at_limit(self, tenant: str) -> bool:
        return tenant != "" and self._in_progress[tenant] >= MAX_IN_PROGRESS

    def _close_slot(self) -> None:
        """Let no further request start in this iteration of the event loop, and schedule the next slot."""
        self._is_taken = True
        asyncio.get_running_loop().call_soon(self._start_next)

    def _start_next(self) -> None:
        """Give this slot to the first waiting tenant that is below its limit."""
        start = self._waiting.take(must_wait=self._is_at_limit)
        if start is None:
            self._is_taken = False
            return
        try:
            start()
        finally:
            # Schedule the next slot only after ``start``, so that the coroutine that ``start`` wakes can call ``began``
            # first.
            self._close_slot()


class ThreadScheduler:
    """Runs work that is too long for the event loop in threads: one call per tenant at a time, round-robin."""

    def __init__(self) -> None:
        self._threads = asyncio.Semaphore(MAX_THREADS)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def run(self, tenant: str, function: Callable[[], T]) -> T:
        """Call ``function`` in a thread, and return its result.

        A thread cannot be stopped, so a cancellation takes effect only when the thread has ended. Until then the caller
        keeps its quotas, and a client gains nothing by cancelling its requests.
        """
        async with self._locks.setdefault(tenant, asyncio.Lock()), self._threads:
            result = asyncio.get_running_loop().run_in_executor(None, function)
            try:
                await wait_any([result])
            except asyncio.CancelledError:
                while not result.done():
                    with suppress(asyncio.CancelledError):
                        await wait_any([result])
                # Retrieve any exception, so that asyncio does not log it as unhandled.
                result.exception()
                raise
            return result.result()


def _grant(slot: asyncio.Future[None]) -> None:
    if not slot.done():  # the future is done if its caller was cancelled
        slot.set_result(None)
