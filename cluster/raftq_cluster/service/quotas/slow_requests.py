"""Start one slow request in each iteration of the event loop, so that short requests run in between.

A request is slow if it blocks the loop for milliseconds, as a long list or a modification with many parts does. The
right to start one such request is called a *slot*.

Tenants (the names of the clients' tokens) are served round-robin. A tenant can have at most ``MAX_IN_PROGRESS`` slow
requests in progress, because their log entries delay the requests of all other clients. On a node without tokens, the
only tenant is "", which has no such limit.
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

MAX_IN_PROGRESS: Final = 4  # the most slow requests that one tenant can have in progress
# The most threads that the requests of all tenants can use at once. The remaining threads of the event loop's pool stay
# free for snapshots and for calls to identity providers.
MAX_THREADS: Final = 2

T = TypeVar("T")


class FairScheduler:
    """Decides which slow request starts next. Use it from one event loop only.

    ``hold_slot`` counts a request as in progress automatically. If you start a request in another way, call ``began``
    and ``ended`` yourself.
    """

    def __init__(self) -> None:
        self._waiting = RoundRobin[str, Callable[[], None]]()
        self._in_progress: Counter[str] = Counter()
        # True if no further slow request may start in this iteration of the event loop. While it is True, a call of
        # ``_start_next`` is scheduled for the next iteration.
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
        """Queue ``start``, to be called in a later iteration of the event loop when it is the tenant's turn."""
        self._waiting.add(tenant, start)
        if not self._is_taken:
            self._close_slot()

    async def wait_for_slot(self, tenant: str) -> None:
        """Wait until the tenant may start a slow request.

        Return at once if no other slow request has started in this iteration of the event loop, and the tenant is below
        ``MAX_IN_PROGRESS``.
        """
        if self._is_taken or self._is_at_limit(tenant):
            slot: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.schedule(tenant, partial(_grant, slot))
            await slot
        else:
            self._close_slot()

    @asynccontextmanager
    async def hold_slot(self, tenant: str) -> AsyncIterator[None]:
        """Wait for the tenant's turn to start a slow request. Count it as in progress until the context exits."""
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
        """Start the request of the next waiting tenant that has fewer than ``MAX_IN_PROGRESS`` requests in progress."""
        start = self._waiting.take(must_wait=self._is_at_limit)
        if start is None:
            self._is_taken = False
            return
        try:
            start()
        finally:
            # ``start`` may wake a coroutine. Schedule the next ``_start_next`` only afterwards, so that this coroutine
            # runs first and is counted as in progress.
            self._close_slot()


class ThreadScheduler:
    """Uses threads for work that is too long for the event loop. Tenants take turns, each with one call at a time."""

    def __init__(self) -> None:
        self._threads = asyncio.Semaphore(MAX_THREADS)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def run(self, tenant: str, function: Callable[[], T]) -> T:
        """Call ``function`` in a thread, and return its result.

        A thread cannot be stopped, so a cancellation takes effect only when the thread has ended. Until then the
        request still counts against its quotas, so a client cannot evade them by cancelling requests.
        """
        async with self._locks.setdefault(tenant, asyncio.Lock()), self._threads:
            result = asyncio.get_running_loop().run_in_executor(None, function)
            try:
                await wait_any([result])
                return result.result()
            except asyncio.CancelledError:
                while not result.done():
                    with suppress(asyncio.CancelledError):
                        await wait_any([result])
                # Retrieve any exception, so that asyncio does not log it as unhandled.
                result.exception()
                raise
            finally:
                del result  # its exception refers to this frame; see ``process_memory``


def _grant(slot: asyncio.Future[None]) -> None:
    if not slot.done():  # skip a waiter that was cancelled, whose future is already done
        slot.set_result(None)
