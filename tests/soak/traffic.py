"""What all clients of a run share: pacing, retries, and the record of what they sent and received."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, Final, TypeVar

import raftq
from tests.checkers.history import HARNESS_ERROR
from tests.soak import events
from tests.soak.events import Acknowledged, Delivered, Event, Finding, Request, Submitted

T = TypeVar("T")

# Shorter than the life of a job's key and of an idempotency key, so that no retry is applied twice.
RETRY_S: Final = 120.0
TRANSIENT: Final = (raftq.Unavailable, raftq.ConnectionLost, raftq.OutcomeUnknown, raftq.Overloaded)
SQL: Final = "sql"  # the protocol of the transactions that go straight to PostgreSQL
_OVERLOAD: Final = 5 * (os.cpu_count() or 1)  # of the load average


class NoProgressError(Exception):
    """A request has failed for much longer than any fault lasts."""


class Traffic:
    """``is_over`` stops the producers, and ``is_drained`` the consumers."""

    def __init__(self, path: Path, is_over: asyncio.Event, note: Callable[[str], None]) -> None:
        self._path, self._note = path, note
        self.is_over = is_over
        self.is_drained = False
        self.undelivered: set[str] = set()
        self._delivered: set[str] = set()

    def record(self, event: Event) -> None:
        if isinstance(event, Delivered):
            self._delivered.add(event.item)
            self.undelivered.discard(event.item)
        elif isinstance(event, Acknowledged) and event.item not in self._delivered:
            self.undelivered.add(event.item)
        events.record(self._path, event)

    def report(self, text: str) -> None:
        """Record a finding. A lack of progress proves nothing on a machine that starves the nodes."""
        if (
            text.startswith(("no progress", "starved", "blocked by a node"))
            and (load := os.getloadavg()[0]) > _OVERLOAD
        ):
            text = f"{HARNESS_ERROR}the machine is overloaded (load {load:.0f}): {text}"
        self._note(text[:400])
        self.record(Finding(text))

    async def pause(self, seconds: float) -> None:
        """Sleep, but not beyond the end of the load."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.is_over.wait(), seconds)

    async def produce(
        self,
        kind: str,
        every_s: float,
        send: Callable[[str], Coroutine[Any, Any, None]],
        burst: int = 1,
    ) -> None:
        """Send items at a fixed rate, without waiting for the earlier ones, until the load ends."""
        numbers = count()
        async with asyncio.TaskGroup() as group:
            while not self.is_over.is_set():
                for _ in range(burst):
                    item = f"{kind}/{next(numbers)}"
                    self.record(Submitted(item))
                    group.create_task(self.reporting(item, send(item)))
                await self.pause(every_s)

    async def consume(self, name: str, receive: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Call ``receive`` once a second, until the queues are drained."""
        while not self.is_drained:
            await self.reporting(name, receive())
            await asyncio.sleep(1)

    async def reporting(self, what: str, work: Awaitable[None]) -> None:
        """Await ``work``, and record an error that raftq must not cause as a violation."""
        try:
            await work
        except NoProgressError as error:
            self.report(f"no progress: {what}: {error}")
        except raftq.RaftqError as error:
            self.report(f"unexpected response: {what}: {error!r}")

    async def request(
        self,
        protocol: str,
        verb: str,
        attempt: Callable[[], Awaitable[T]],
        transient: tuple[type[Exception], ...] = TRANSIENT,
    ) -> T:
        """Repeat an idempotent request until it is acknowledged.

        Raises:
            NoProgressError: it was not within ``RETRY_S``.
        """
        began_s = time.monotonic()
        while True:
            try:
                response = await attempt()
            except Exception as error:
                self.record(Request(protocol, verb, began_s, type(error).__name__))
                if not isinstance(error, transient):
                    raise
                if time.monotonic() > began_s + RETRY_S:
                    raise NoProgressError(f"{verb} failed for {RETRY_S:g} s: {error!r}") from error
                await asyncio.sleep(0.2)
            else:
                self.record(Request(protocol, verb, began_s, "done"))
                return response
