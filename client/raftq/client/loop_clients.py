"""Give each event loop that keeps awaiting a synchronous client, as with ``aenqueue``, an async client of its own.

Its concurrent calls then share writes without crossing threads. asyncio has no hook for the end of a loop, but
``asyncio.run`` closes asynchronous generators, so one of these holds the client. A task would do too, but would hang a
program that waits for all tasks. If a loop is closed without that step, the next new loop drops its client.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

from raftq.client.async_client import AsyncClient

# So many calls of a loop use the background thread, so that a program with a loop for each request does not reconnect.
FIRST_CALLS: Final = 16

_Loop: TypeAlias = asyncio.AbstractEventLoop


class LoopClients:
    """The async clients of one process, by event loop. Thread-safe, because each loop adds only its own entry."""

    def __init__(self, open_client: Callable[[], AsyncClient]) -> None:
        self._open_client = open_client
        self._calls = WeakKeyDictionary[_Loop, int]()
        self._clients: dict[_Loop, tuple[AsyncClient, AsyncGenerator[None, None]]] = {}

    async def get(self, claimant: str) -> AsyncClient | None:
        """Return the client of the running loop, or None for its first calls."""
        loop = asyncio.get_running_loop()
        if found := self._clients.get(loop):
            return found[0]
        self._calls[loop] = self._calls.get(loop, 0) + 1
        if self._calls[loop] <= FIRST_CALLS:
            return None
        for closed in [other for other in list(self._clients) if other.is_closed()]:
            self._clients.pop(closed, None)
        client = self._open_client()
        client.claimant = claimant
        holder = self._hold(loop, client)
        self._clients[loop] = client, holder
        await anext(holder)
        return client

    def close(self) -> None:
        """Have each loop close its client when it next runs."""
        for loop, (client, _) in list(self._clients.items()):
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(lambda it: asyncio.create_task(it.close()), client)

    async def _hold(self, loop: _Loop, client: AsyncClient) -> AsyncGenerator[None, None]:
        pid = os.getpid()
        try:
            yield
        finally:
            self._clients.pop(loop, None)
            self._calls.pop(loop, None)
            if os.getpid() == pid:  # a forked child shares the parent's sockets
                await client.close()
