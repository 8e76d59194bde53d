"""Give each event loop that keeps awaiting a synchronous client, as with ``aenqueue``, an async client of its own.

Its concurrent calls then share writes without crossing threads. asyncio has no hook for the end of a loop, but
``asyncio.run`` closes asynchronous generators, so one of these holds the client. A task would do too, but would hang a
program that waits for all tasks.

A client refers to its loop, so only the loop may keep that generator alive, which it does with a timer. The client is
then also freed if the loop is closed without that step, or is dropped without being closed.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from contextvars import Context
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary, finalize, ref

from raftq.client.async_client import AsyncClient

# So many calls of a loop use the background thread, so that a program with a loop for each request does not reconnect.
FIRST_CALLS: Final = 16
_NEVER_S: Final = 10 * 365 * 86_400

_Loop: TypeAlias = asyncio.AbstractEventLoop
_Holder: TypeAlias = AsyncGenerator[None, None]
_Clients: TypeAlias = WeakKeyDictionary[_Loop, tuple[ref[AsyncClient], ref[_Holder]]]


class LoopClients:
    """The async clients of one process, by event loop. Thread-safe, because each loop adds only its own entry."""

    def __init__(self, open_client: Callable[[], AsyncClient]) -> None:
        self._open_client = open_client
        self._calls = WeakKeyDictionary[_Loop, int]()
        self._clients: _Clients = WeakKeyDictionary()
        finalize(self, _close_all, self._clients).atexit = False

    def has_client(self) -> bool:
        """Return whether the running loop is past its first calls."""
        return asyncio.get_running_loop() in self._clients

    async def get(self, claimant: str) -> AsyncClient | None:
        """Return the client of the running loop, or None for its first calls."""
        loop = asyncio.get_running_loop()
        if found := self._clients.get(loop):
            return found[0]()
        self._calls[loop] = self._calls.get(loop, 0) + 1
        if self._calls[loop] <= FIRST_CALLS:
            return None
        del self._calls[loop]
        client = self._open_client()
        client.claimant = claimant
        holder = _hold(self._clients, client, lambda: holder)
        self._clients[loop] = ref(client), ref(holder)
        await anext(holder)
        return client

    def close(self) -> None:
        """Have each loop close its client when it next runs."""
        _close_all(self._clients)


def _close_all(clients: _Clients) -> None:
    for loop, (_, reference) in list(clients.items()):
        if (holder := reference()) is not None:
            clients.pop(loop, None)  # a generator cannot be closed twice at once
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(
                    lambda client: asyncio.ensure_future(client.aclose()), holder
                )


async def _hold(clients: _Clients, client: AsyncClient, itself: Callable[[], _Holder]) -> _Holder:
    pid, loop = os.getpid(), asyncio.get_running_loop()
    timer = loop.call_later(_NEVER_S, itself, context=Context())  # keeps this generator alive
    try:
        yield
    finally:
        timer.cancel()
        clients.pop(loop, None)
        if os.getpid() == pid:  # a forked child shares the parent's sockets
            await client.close()
