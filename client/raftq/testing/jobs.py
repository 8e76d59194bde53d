"""Run the jobs of an app in a test, on a clock that the test controls."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import Context
from datetime import datetime
from functools import partial
from inspect import unwrap
from math import inf
from typing import Final, Self

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import bridge_of
from raftq.errors import MisuseError
from raftq.jobs.definition import IN_MEMORY_BLOCKS, InMemory, app_state, spec_of
from raftq.jobs.deploys.in_code import declare_schedules
from raftq.jobs.deploys.subscriptions import declare_subscriptions
from raftq.jobs.limits.limit import limit_spec
from raftq.jobs.worker_setup import WorkerApp, pools_of, worker_of
from raftq.testing.clock import ManualClock, settle
from raftq.testing.memory import MemoryQueue, node_of
from raftq.transport.clock import SYSTEM_CLOCK
from raftq.transport.event_loop import running_loop
from raftq.wire.durations import DAY_MS, Duration, duration_ms
from raftq.wire.queues import Queue
from raftq.worker.worker import Worker
from raftq.workflows.execution import replay_cache
from raftq_cluster.core.tables.claim_order.rates import WAKE_MS

JOBS_TIMEOUT_S: Final = 10.0  # how long advance() waits for running jobs, in real time
# Between two checks of the queues, except after the first, when most jobs end at once.
PAUSE_S: Final = 0.001
LOOP_TURNS_PER_CHECK: Final = 40  # most jobs have ended by then
# Limits the wait for a job's result outside of advance(), in real time, because no job runs then.
IDLE_TIMEOUT_S: Final = 1.0


class InMemoryApp:
    """Keeps the jobs of one or several apps in memory during a ``with`` block.

        with InMemoryApp(shop.app) as jobs:
            remind.options(delay="3d").enqueue("ada@example.org")
            jobs.advance("3d")

    ``queue`` is the in-memory cluster, and ``queue.clock`` its clock. All jobs of the block run in one event loop, as
    in a worker, whatever their ``pool``. If your test has its own event loop, ``await`` :meth:`aadvance` instead.

    Args:
        app: the app whose jobs are kept in memory. ``others`` are further apps.
        now: the start time of the clock, rounded down to 10 ms; a naive datetime is local time. Default: the real time.
    """

    _idle_wait_s = IDLE_TIMEOUT_S

    def __init__(self, app: WorkerApp, *others: WorkerApp, now: datetime | None = None) -> None:
        now_ms = SYSTEM_CLOCK.time_ms() if now is None else round(now.timestamp() * 1_000)
        # Rate-limited claims are woken at multiples of WAKE_MS. Start at such a multiple, so that they are not delayed.
        now_ms -= now_ms % WAKE_MS
        self.queue = MemoryQueue(clock=ManualClock(now_ms))
        self._apps = list(dict.fromkeys([app, *others]))  # without duplicates
        self._jobs_timeout_s: float | None = JOBS_TIMEOUT_S
        self._exit_stack = ExitStack()
        self._is_advancing_for_sender = asyncio.Lock()  # used in the loop of the apps' client
        self._cache = replay_cache.ReplayCache(expires=False)
        self._cached_code: list[object] = []  # what ``_code_of`` gave for the cached workflows
        self._runner: asyncio.Runner
        self._in_memory: InMemory

    def __enter__(self) -> Self:
        client = self._exit_stack.enter_context(self.queue.client())
        self._in_memory = InMemory(client, self._idle_wait_s, self._advance_if_idle)
        IN_MEMORY_BLOCKS.append(self._in_memory)
        self._exit_stack.callback(IN_MEMORY_BLOCKS.remove, self._in_memory)
        for app in self._apps:
            self._exit_stack.enter_context(self._attached(app))
        self._runner = asyncio.Runner()
        # Closing the runner also ends what jobs have left running in the event loop.
        self._exit_stack.callback(self._close_runner)
        self._exit_stack.callback(self._cache.clear)
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()

    @contextmanager
    def _attached(self, app: WorkerApp) -> Iterator[None]:
        for function in app.functions.values():
            if (limit := spec_of(function).config.limit) is not None:
                limit_spec(limit).outages.reset()
        # Subscribe now, as if the app's workers had run before the test.
        if subscribers := [
            function for function in app.functions.values() if spec_of(function).config.topics
        ]:
            bridge_of(self._in_memory.client).run(
                partial(declare_subscriptions, functions=subscribers)
            )
        state = app_state(app)
        previous, state.in_memory = state.in_memory, self._in_memory
        try:
            yield
        finally:
            state.in_memory = previous

    def advance(self, duration: Duration = 0) -> None:
        """Move the clock forward, and run all jobs that become due, including those that they enqueue.

        The schedules of decorators start at the first call. A ``send`` with ``wait`` calls this
        too, so that its workflow runs.

        Raises:
            ValueError: ``duration`` is not a duration such as ``"3d"``.
            TimeoutError: a job has not ended within 10 seconds of real time.
        """
        if running_loop() is not None:
            raise MisuseError("an event loop is running: await aadvance(…) instead of advance(…)")
        self._runner.run(self.aadvance(duration))

    async def _advance_if_idle(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Run the jobs for a sender: in the loop that awaits it, or else in that of :meth:`advance`."""
        if self._in_memory.max_wait_s == inf and not self._is_advancing_for_sender.locked():
            return  # the test itself is advancing
        # A worker that another sender has started may stop before it has seen this signal.
        async with self._is_advancing_for_sender:
            if loop is None:
                await asyncio.to_thread(self.advance)
            else:
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.aadvance(), loop))

    def _close_runner(self) -> None:
        if running_loop() is None:
            self._runner.close()
        else:  # one thread cannot run two loops
            with ThreadPoolExecutor(1) as thread:
                thread.submit(self._runner.close).result()

    async def aadvance(self, duration: Duration = 0) -> None:
        """Like :meth:`advance`, for tests that run in an event loop."""
        until_ms = self.queue.clock.time_ms() + duration_ms(duration)
        async with self.queue.async_client() as client:
            # The worker uses the real clock for job timeouts, because the test's clock stands still while a job runs.
            worker = worker_of(
                self._apps,
                client=client,
                pools=pools_of(self._apps),
                clock=SYSTEM_CLOCK,
                concurrency=100,
            )
            self._lend_cache(worker)
            async with self._serving(worker):
                await settle()  # let the worker start, and with it the schedules
                await self._wait_until_idle(client, worker)
                while (next_ms := node_of(self.queue).next_arrival_ms()) and next_ms < until_ms:
                    await self._move_clock(client, next_ms)
                    await self._wait_until_idle(client, worker)
                await self._move_clock(client, until_ms)
                await self._wait_until_idle(client, worker)

    def _lend_cache(self, worker: Worker) -> None:
        """Let a worker continue the workflows that earlier ones have cached, unless the test has replaced code."""
        code = _code_of(self._apps)
        if [*map(id, code)] != [*map(id, self._cached_code)]:
            self._cache.clear()
        self._cached_code = code
        replay_cache.lend(self._cache, worker)

    async def _move_clock(self, client: AsyncClient, to_ms: int) -> None:
        """Set the clock. Declare the schedules before each new day, because the node deletes undeclared ones.

        The worker cannot do that, because it repeats its declarations by the real clock.
        """
        clock = self.queue.clock
        if to_ms // DAY_MS > clock.time_ms() // DAY_MS:
            for app in self._apps:
                await declare_schedules(client, app.functions.values())
        clock.jump(to_ms - clock.time_ms())

    @asynccontextmanager
    async def _serving(self, worker: Worker) -> AsyncIterator[asyncio.Task[None]]:
        # A real worker does not have the context variables of the program that enqueues.
        serving = asyncio.create_task(worker.serve(), context=Context())
        self._in_memory.max_wait_s = inf
        try:
            yield serving
        finally:
            self._in_memory.max_wait_s = self._idle_wait_s
            worker.stop_now()
            await serving

    async def _wait_until_idle(self, client: AsyncClient, worker: Worker) -> None:
        """Wait until no job is running, and none can start at the current time."""
        now_ms = self.queue.clock.time_ms()

        async def busy_queues() -> list[str]:
            queues = await client.queues(exact=worker.queues) if worker.queues else []
            names = [
                queue.name
                for queue in queues
                if queue.name in worker.queues and _may_have_work(queue, now_ms)
            ]
            return [name for name in names if node_of(self.queue).is_busy(name)]

        try:
            async with asyncio.timeout(self._jobs_timeout_s):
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


def _code_of(apps: list[WorkerApp]) -> list[object]:
    """Return what a test may mock: the apps' functions, and the callables in the modules of their workflows."""
    functions = [function for app in apps for function in app.functions.values()]
    bodies = [unwrap(function.function) for function in functions if spec_of(function).is_workflow]
    modules = {body.__module__: getattr(body, "__globals__", {}) for body in bodies}
    named = [
        value for module in modules.values() for value in [*module.values()] if callable(value)
    ]
    return [*(function.function for function in functions), *named]


def _may_have_work(queue: Queue, now_ms: int) -> bool:
    # A claim that waits for the rate limit is woken at the next multiple of WAKE_MS, unless the queue has a burst.
    is_rate_limited = (queue.next_claim_at or 0) > now_ms - (0 if queue.burst else now_ms % WAKE_MS)
    return queue.claimed > 0 or not is_rate_limited
