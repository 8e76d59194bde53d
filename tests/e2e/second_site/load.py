"""Producers and consumers that record which of their requests were acknowledged, and when."""

import asyncio
import time
from collections import Counter
from contextlib import suppress
from itertools import count, pairwise
from typing import Final

import raftq
from raftq.client.async_client import FIRST

QUEUE: Final = "/orders"
BACKLOG: Final = "/backlog"  # has no consumers, so each lost insert shows
PRODUCERS: Final = 40
CONSUMERS: Final = 4


class Load:
    """Inserts ``rate`` tasks a second into each of two queues, and completes those of ``QUEUE``.

    The ids begin with ``prefix``. Set ``client`` to switch sites.
    """

    def __init__(self, client: raftq.AsyncClient, rate: float, prefix: str) -> None:
        self.client = client
        self.inserted: dict[str, float] = {}  # id -> when its insert was acknowledged
        self.completed: Counter[str] = Counter()  # how often each deletion was acknowledged
        self.maybe_completed: set[str] = set()  # the ids of all deletions that were sent
        self._ids = (f"{prefix}{number}" for number in count())
        self._interval_s = PRODUCERS / (2 * rate)
        self._is_stopping = False
        self._tasks = [asyncio.create_task(self._produce(number)) for number in range(PRODUCERS)]
        self._tasks += [asyncio.create_task(self._consume()) for _ in range(CONSUMERS)]

    async def _produce(self, number: int) -> None:
        due_s = time.monotonic() + self._interval_s * number / PRODUCERS
        queue = BACKLOG if number % 2 else QUEUE
        while not self._is_stopping:
            await asyncio.sleep(due_s - time.monotonic())
            with suppress(raftq.RaftqError):
                task = await self.client.put(queue, "x" * 100, id=next(self._ids))
                self.inserted[task.id] = time.monotonic()
            due_s = max(due_s + self._interval_s, time.monotonic())

    async def _consume(self) -> None:
        while not self._is_stopping:
            client = self.client
            try:
                tasks = await client.claim(QUEUE, lease="10s", wait="1s", limit=20)
                self.maybe_completed.update(task.id for task in tasks)
                await client.delete(*tasks)
            except raftq.RaftqError:
                await asyncio.sleep(0.1)
            else:
                self.completed.update(task.id for task in tasks)

    async def more(self, seconds: float) -> None:
        """Wait until an insert is acknowledged, and then for ``seconds``."""
        before = len(self.inserted)
        async with asyncio.timeout(60):
            while len(self.inserted) == before:
                await asyncio.sleep(0.05)
        await asyncio.sleep(seconds)

    @property
    def repetitions(self) -> int:
        """How often a task that was already completed has been completed again."""
        return self.completed.total() - len(self.completed)

    def longest_pause_s(self, since_s: float, until_s: float) -> float:
        """Return the longest time without an acknowledged insert in this period."""
        times = sorted(at_s for at_s in self.inserted.values() if since_s < at_s < until_s)
        return max(later - earlier for earlier, later in pairwise([since_s, *times, until_s]))

    async def stop(self) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks)


async def stored_ids(client: raftq.AsyncClient) -> set[str]:
    ids: set[str] = set()
    for queue in (QUEUE, BACKLOG):
        cursor = FIRST
        while cursor:
            page = await client.page(queue, cursor, omit_values=True)
            ids.update(task.id for task in page.tasks)
            cursor = page.next
    return ids
