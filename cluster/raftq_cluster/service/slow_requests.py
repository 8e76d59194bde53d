"""Start one slow request in each iteration (*turn*) of the event loop, so that short requests run in between.

A request is *slow* if it blocks the loop for milliseconds, as a long list or a modification with many parts does.

The *owner* of a request is the name of its client's token, and owners are served round-robin. An owner with
``MAX_IN_PROGRESS`` requests in progress waits until one of them ends, because its entries in the log delay the later
requests of all other clients. On a node without tokens, the only owner is "", which has no such limit.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

MAX_IN_PROGRESS: Final = 4  # requests of one owner between ``began`` and ``ended``


class Turns:
    """Decides which slow request starts next. Use it from one event loop only.

    Only :meth:`hold_turn` counts a request as in progress. With the other methods, call :meth:`began` yourself.
    """

    def __init__(self) -> None:
        self._waiting: dict[str, deque[Callable[[], None]]] = {}
        self._in_progress: Counter[str] = Counter()
        # Whether the current turn is used. ``_start_next`` is then scheduled.
        self._is_taken = False

    def began(self, owner: str) -> None:
        """Record that a slow request of this owner is in progress. Call :meth:`ended` when it is done."""
        self._in_progress[owner] += 1

    def ended(self, owner: str) -> None:
        """Record that a slow request of this owner has ended."""
        self._in_progress[owner] -= 1
        if self._waiting and not self._is_taken:
            self._close_turn()

    def schedule(self, owner: str, start: Callable[[], None]) -> None:
        """Schedule ``start`` to be called in one of the next turns."""
        self._waiting.setdefault(owner, deque()).append(start)
        if not self._is_taken:
            self._close_turn()

    async def wait_for_turn(self, owner: str) -> None:
        """Take the current turn if it is free and the owner is below its limit; otherwise wait for a later turn."""
        if self._is_taken or self._is_at_limit(owner):
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.schedule(owner, partial(_grant, turn))
            await turn
        else:
            self._close_turn()

    @asynccontextmanager
    async def hold_turn(self, owner: str) -> AsyncIterator[None]:
        """Wait for a turn, and count the request as in progress until the context exits."""
        await self.wait_for_turn(owner)
        self.began(owner)
        try:
            yield
        finally:
            self.ended(owner)

    def _is_at_limit(self, owner: str) -> bool:
        return owner != "" and self._in_progress[owner] >= MAX_IN_PROGRESS

    def _close_turn(self) -> None:
        """Let no further request start in this iteration of the event loop, and schedule the next turn."""
        self._is_taken = True
        asyncio.get_running_loop().call_soon(self._start_next)

    def _start_next(self) -> None:
        """Give this turn to the first waiting owner that is below its limit."""
        eligible_owners = (name for name in self._waiting if not self._is_at_limit(name))
        owner = next(eligible_owners, None)
        if owner is None:
            self._is_taken = False
            return
        calls = self._waiting.pop(owner)
        start = calls.popleft()
        if calls:
            self._waiting[owner] = calls  # round-robin: move this owner to the end
        try:
            start()
        finally:
            # After ``start``, so that a coroutine that it wakes calls ``began`` before the next turn is given.
            self._close_turn()


def _grant(turn: asyncio.Future[None]) -> None:
    if not turn.done():  # it is done if the caller was cancelled
        turn.set_result(None)
