"""The worker waits for the executor and anyio calls of a function, but only if it has interrupted that function."""

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio.to_thread
import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, serving
from tests.support.waiting import until

from raftq.testing.clock import settle

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.usefixtures("waiting_threads"),
    pytest.mark.real_time,
]


class Card:
    """A charge that lasts until the test ends it."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.pool = pool
        self.charges = 0
        self.is_polled = self.has_ended = False
        self.may_end = threading.Event()

    def charge(self) -> None:
        self.charges += 1
        self.may_end.wait(WAIT_TIMEOUT_S)
        self.has_ended = True

    def poll(self) -> None:
        """Wait without a lock, which an interruption could leave locked."""
        self.is_polled = True
        while not self.may_end.is_set():
            pass


@pytest.fixture
def card() -> Iterator[Card]:
    with ThreadPoolExecutor() as pool:
        made = Card(pool)
        yield made
        made.may_end.set()


async def with_asyncio(card: Card) -> None:
    await asyncio.to_thread(card.charge)


async def with_anyio(card: Card) -> None:
    await anyio.to_thread.run_sync(card.charge)


async def with_own_pool(card: Card) -> None:
    await asyncio.get_running_loop().run_in_executor(card.pool, card.charge)


async def with_swallowed_cancellation(card: Card) -> None:
    with suppress(asyncio.CancelledError):
        await with_anyio(card)


async def with_own_timeout(card: Card) -> None:
    charging = asyncio.ensure_future(with_own_pool(card))
    await until(lambda: card.charges)
    await asyncio.wait_for(charging, 0)


def polling_own_pool(card: Card) -> None:
    card.pool.submit(card.charge)
    card.poll()


def failing_beside_own_pool(card: Card) -> None:
    card.pool.submit(card.charge).result(timeout=0)


@pytest.mark.parametrize(
    "pay",
    [with_asyncio, with_anyio, with_own_pool, with_swallowed_cancellation, polling_own_pool],
)
async def test_worker_holds_job_until_its_threads_have_ended(
    app, client, clock, card, pay: Callable
):
    async def pay_async() -> None:
        await pay(card)

    function = pay_async if inspect.iscoroutinefunction(pay) else lambda: pay(card)
    job = app.job(name="pay", timeout="1s", attempts=2, backoff="1h")(function)
    worker = app.worker(client=client)
    async with serving(worker):
        handle = await job.aenqueue()
        await until(lambda: card.charges and (function is pay_async or card.is_polled))
        await clock.advance(2_000)
        await handle.astatus()
        await settle()
        assert (await handle.astatus()).state == "running"
        card.may_end.set()
        await until(lambda: worker.stats.retried)


@pytest.mark.parametrize("is_timeout", [False, True])
async def test_worker_does_not_wait_for_threads_of_others(app, client, clock, card, is_timeout):
    @app.job(timeout="1s", backoff="1h")
    async def fail() -> None:
        await anyio.to_thread.run_sync(int)  # these leave idle threads
        await asyncio.get_running_loop().run_in_executor(card.pool, int)
        threading.Thread(target=card.charge).start()  # as for a library's metrics
        await asyncio.Event().wait() if is_timeout else 1 / 0

    other = asyncio.ensure_future(with_anyio(card))
    worker = app.worker(client=client)
    async with serving(worker):
        await fail.aenqueue()
        await until(lambda: card.charges == 2)
        await clock.advance(2_000)
        await until(lambda: worker.stats.retried)
        assert not other.done()
    card.may_end.set()
    await other


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("pay", [with_own_timeout, failing_beside_own_pool])
async def test_worker_does_not_wait_for_call_that_function_has_abandoned(
    app, client, card, pay: Callable, is_step
):
    async def pay_async() -> None:
        await pay(card)

    async def order(flow) -> None:
        await flow.options(attempts=1, name="pay").step(function)

    function = pay_async if inspect.iscoroutinefunction(pay) else lambda: pay(card)
    job = app.workflow(order) if is_step else app.job(name="pay", attempts=1)(function)
    async with serving(worker := app.worker(client=client)):
        await job.aenqueue()
        await until(lambda: card.charges and worker.stats.moved)
        assert not card.has_ended


@pytest.mark.parametrize("pay", [with_asyncio, with_anyio])
async def test_worker_holds_step_until_its_threads_have_ended(
    app, client, clock, card, pay: Callable
):
    """anyio 4.17 delays a cancellation until its thread has ended, and 4.16 does not. So this does not wait for one."""
    tasks = []

    async def charge() -> None:
        tasks.append(asyncio.current_task())
        await pay(card)

    @app.workflow
    async def order(flow) -> None:
        charging = asyncio.ensure_future(flow.options(attempts=1).step(charge))
        await flow.step(wait_for_charge)
        charging.cancel()
        await asyncio.wait([charging])

    async def wait_for_charge() -> None:
        await until(lambda: card.charges)

    async with serving(worker := app.worker(client=client)):
        handle = await order.aenqueue()
        await until(lambda: tasks and tasks[0].cancelling())
        await clock.advance(2_000)
        assert ((await handle.astatus()).state, tasks[0].done()) == ("running", False)
        card.may_end.set()
        await until(lambda: worker.stats.done)
