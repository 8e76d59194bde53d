"""Run the jobs of an app in a test, on a clock that the test controls."""

import asyncio
from datetime import datetime
from math import inf
from typing import Any, Final, Protocol, Self

from msgspec import UNSET

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import Client
from raftq.errors import MisuseError
from raftq.testing.clock import ManualClock, settle
from raftq.testing.memory import MemoryQueue
from raftq.transport.clock import SYSTEM_CLOCK
from raftq.transport.event_loop import running_loop
from raftq.wire.durations import Duration, duration_ms
from raftq.wire.queues import Queue
from raftq.worker.worker import Worker
from raftq_cluster.core.tables.rate_tokens import WAKE_MS

JOBS_TIMEOUT_S: Final = 10.0  # how long advance() waits for running jobs, in real time
PAUSE_S: Final = (
    0.001  # between two checks of the queues, except after the first, when most jobs end at once
)
LOOP_TURNS_PER_CHECK: Final = 40  # most jobs have ended by then
# Limits the wait for a job's result outside of advance(), in real time, because no job runs then.
PATIENCE_S: Final = 1.0


class AnyApp(Protocol):
    """What this module needs from a :class:`raftq.App`."""

    patience_s: float  # limits the wait for a job's result

    def swap_client(self, client: Client | None) -> Client | None:
        """Set the app's client, and return the one that it had."""
        ...

    def worker(self, *others: Any, **options: Any) -> Worker:
        """Return a worker for the jobs of this app and of the apps ``others``."""
        ...


class AppInMemory:
    """Keeps the jobs of one or several apps in memory during a ``with`` block.

        with AppInMemory(shop.app) as jobs:
            remind.options(delay="3d").enqueue("ada@example.org")
            jobs.advance("3d")

    ``queue`` is the in-memory cluster, and ``queue.clock`` its clock. All jobs of the block run in one event loop, as
    in a worker. If your test has its own event loop, ``await`` :meth:`aadvance` instead.

    Args:
        app: the app whose jobs are kept in memory. ``others`` are further apps.
        now: the start time of the clock, rounded down to 10 ms; a naive datetime is local time. Default: the real time.
    """

    def __init__(self, app: AnyApp, *others: AnyApp, now: datetime | None = None) -> None:
        now_ms = SYSTEM_CLOCK.time_ms() if now is None else round(now.timestamp() * 1_000)
        # Rate-limited claims are woken at multiples of WAKE_MS. Start at such a multiple, so that they are not delayed.
        now_ms -= now_ms % WAKE_MS
        self.queue = MemoryQueue(clock=ManualClock(now_ms))
        self._apps = list(dict.fromkeys([app, *others]))  # without duplicates
        self._original_clients: list[Client | None] = []
        self._runner: asyncio.Runner
        self._client: Client

    def __enter__(self) -> Self:
        self._runner = asyncio.Runner()
        self._client = self.queue.client()
        self._original_clients = [app.swap_client(self._client) for app in self._apps]
        self._set_patience(PATIENCE_S)
        return self

    def __exit__(self, *_: object) -> None:
        self._runner.close()  # also ends what jobs have left running in the event loop
        self._client.close()
        for app, original in zip(self._apps, self._original_clients, strict=True):
            app.swap_client(original)
        self._set_patience(inf)

    def _set_patience(self, patience_s: float) -> None:
        for app in self._apps:
            app.patience_s = patience_s

    def advance(self, duration: Duration = 0) -> None:
        """Move the clock forward, and run all jobs that become due, including those that they enqueue.

        Schedules start at the first call.

        Raises:
            ValueError: ``duration`` is not a duration such as ``"3d"``.
            TimeoutError: a job has not ended within 10 seconds of real time.
        """
        if running_loop() is not None:
            raise MisuseError("an event loop is running: await aadvance(…) instead of advance(…)")
        self._runner.run(self.aadvance(duration))

    async def aadvance(self, duration: Duration = 0) -> None:
        """Like :meth:`advance`, for tests that run in an event loop."""
        clock = self.queue.clock
        until_ms = clock.time_ms() + duration_ms(duration)
        async with self.queue.async_client() as client:
            # The worker uses the real clock for job timeouts, because the test's clock stands still while a job runs.
            worker = self._apps[0].worker(
                *self._apps[1:], client=client, clock=SYSTEM_CLOCK, concurrency=100
            )
            running = asyncio.create_task(worker.serve())
            self._set_patience(inf)
            try:
                await settle()  # let the worker start, and with it the schedules
                await self._wait_until_idle(client, worker)
                while (next_ms := self.queue.next_arrival_ms()) and next_ms < until_ms:
                    clock.jump(next_ms - clock.time_ms())
                    await self._wait_until_idle(client, worker)
                clock.jump(until_ms - clock.time_ms())
                await self._wait_until_idle(client, worker)
            finally:
                worker.stop_now()
                await running
                self._set_patience(PATIENCE_S)

    async def _wait_until_idle(self, client: AsyncClient, worker: Worker) -> None:
        """Wait until no job is running, and none can start at the current time."""
        now_ms = self.queue.clock.time_ms()

        async def busy_queues() -> list[str]:
            queues = await client.queues(exact=worker.queues)
            return [queue.name for queue in queues if _has_work(queue, now_ms)]

        try:
            async with asyncio.timeout(JOBS_TIMEOUT_S):
                pause_s = 0.0
                while await busy_queues():
                    await asyncio.sleep(pause_s)
                    await settle(LOOP_TURNS_PER_CHECK)
                    pause_s = PAUSE_S
        except TimeoutError:
            names = ", ".join(await busy_queues())
            raise TimeoutError(
                f"jobs of {names} have not ended within {JOBS_TIMEOUT_S:g} s of real time:"
                " the clock of the test does not move while they run"
            ) from None


def _has_work(queue: Queue, now_ms: int) -> bool:
    """Return whether a job of the queue is running, or can start now."""
    # A claim that waits for the rate limit is woken up to WAKE_MS late.
    is_rate_limited = queue.next_claim_at is not UNSET and queue.next_claim_at > now_ms - WAKE_MS
    can_start = queue.ready > 0 and not queue.paused and not is_rate_limited
    return queue.claimed > 0 or can_start
