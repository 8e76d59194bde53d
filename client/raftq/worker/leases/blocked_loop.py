"""Renew leases in a thread while a handler blocks the event loop.

:mod:`raftq.worker.leases.renewals` renews them at all other times. Under gevent and eventlet, any greenlet can block
the event loop, so this module always uses a native thread.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from raftq.client.async_client import AsyncClient
from raftq.errors import OutcomeUnknown, RaftqError
from raftq.model.tasks import Task
from raftq.worker.leases import os_threads
from raftq.worker.leases.lease import Lease
from raftq.worker.leases.requests import RETRY
from raftq.worker.leases.table import LeaseTable

CHECKS_PER_LEASE: Final = 8
# The event loop normally renews a lease when half of it is over. If a lease is still not renewed after this fraction of
# its length, this module's background thread renews it.
OVERDUE: Final = 5 / 8
ADVICE: Final = "Write such a handler with def, or use asyncio.to_thread in it"

_log = logging.getLogger("raftq.worker")


class FallbackRenewer:
    """A thread that renews a worker's leases while the worker's event loop is blocked. Create it in that event loop.

    The thread cannot use the worker's client, which runs in the blocked loop. So ``open_client`` must return a separate
    client with the same claimant name. ``advice`` is appended to the warning about the blocked loop.
    """

    def __init__(
        self,
        leases: LeaseTable,
        lease_s: float,
        open_client: Callable[[], AsyncClient],
        advice: str = ADVICE,
    ) -> None:
        self._leases = leases
        self._lease_s = lease_s
        self._open_client = open_client
        self._advice = advice
        # This lock serves as the stop signal: ``stop`` releases it, which ends the thread.
        self._running = os_threads.new_lock()
        self._running.acquire()
        self._loop = asyncio.get_running_loop()
        os_threads.start_daemon(self._watch, "raftq-leases")

    def stop(self) -> None:
        """End the thread; does not wait."""
        # Ignore the RuntimeError that ``release`` raises if ``stop`` was already called.
        with suppress(RuntimeError):
            self._running.release()

    def _watch(self) -> None:
        """Until stopped, renew overdue leases whenever the event loop does not respond."""
        pause_s = self._lease_s / CHECKS_PER_LEASE
        while not self._running.acquire(timeout=pause_s):
            if not self._leases.overdue(OVERDUE) or self._is_loop_responsive(pause_s / 2):
                continue
            taken = self._leases.begin_fallback(OVERDUE)
            if not taken:  # the event loop has renewed the leases in the meantime
                continue
            renewed: list[Task] = []
            try:
                renewed = asyncio.run(self._renew(taken))
            except (RaftqError, TimeoutError) as error:
                _log.warning("renewal of %d leases from a thread failed: %r", len(taken), error)
            finally:
                self._leases.end_fallback(taken, renewed)
                self._call_in_loop(self._leases.resume_after_fallback)

    def _is_loop_responsive(self, timeout_s: float) -> bool:
        """Return whether the event loop runs a callback in time. True for a closed loop, which needs no help."""
        pending = os_threads.new_lock()
        pending.acquire()
        return not self._call_in_loop(pending.release) or pending.acquire(timeout=timeout_s)

    def _call_in_loop(self, action: Callable[[], object]) -> bool:
        try:
            self._loop.call_soon_threadsafe(action)
        except RuntimeError:  # the loop is closed: the worker has ended
            return False
        return True

    async def _renew(self, leases: list[Lease]) -> list[Task]:
        """Renew the leases that the worker still holds, and return the renewed tasks."""
        _log.warning(
            "a handler blocks the event loop; a thread renews its leases meanwhile (%d). %s",
            len(leases),
            self._advice,
        )
        known = {lease.task.id: lease.task for lease in leases}
        async with self._open_client() as client:
            async with asyncio.timeout(self._lease_s):
                held = await _read_held_tasks(client, known)
            return await self._send_renewal(client, held) if held else []

    async def _send_renewal(self, client: AsyncClient, tasks: list[Task]) -> list[Task]:
        """Retry while the outcome is unknown. Otherwise the worker could miss the new versions, and lose the tasks."""
        key = ""
        while True:
            try:
                return (await client.renew(tasks, lease=self._lease_s, idempotency_key=key)).renewed
            except OutcomeUnknown as error:
                if not self._running.locked():
                    raise
                key = error.idempotency_key
                await client.clock.sleep(RETRY.max_s)


async def _read_held_tasks(client: AsyncClient, known: dict[str, Task]) -> list[Task]:
    """Return the tasks in ``known`` that the worker still holds, with their current versions.

    The versions in ``known`` may be outdated. The event loop may have sent a renewal, and then been blocked before it
    read the response.
    """
    current = await client.tasks(id=known, claimant=client.claimant, omit_values=True)
    # Leave out a task whose claim count has changed. It was claimed again, so the known lease is lost.
    held = {
        task.id: replace(known[task.id], version=task.version)
        for task in current
        if task.claims == known[task.id].claims
    }
    # If a task's version has changed, its value may have changed too. Fetch such tasks again with their values, because
    # neither the query above nor the upcoming renewal returns values.
    changed_ids = [task.id for task in held.values() if task.version != known[task.id].version]
    if changed_ids:
        for task in await client.tasks(id=changed_ids):
            if task.version == held[task.id].version:
                held[task.id] = task
    return list(held.values())
