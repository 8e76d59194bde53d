"""Old and new code side by side: which of them decides about schedules and limits."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.support.client.workers import serving

import raftq
from raftq import AsyncClient, Overloaded
from raftq.jobs.scheduling.deploy_sync import SeenCode
from raftq.testing import ManualClock, MemoryQueue
from raftq.testing.clock import settle

MINUTE_MS = 60_000

clock = ManualClock()


@pytest_asyncio.fixture
async def client() -> AsyncIterator[AsyncClient]:
    async with MemoryQueue(clock=clock).async_client() as client:
        yield client


def worker(client: AsyncClient, schedule: str, running: int | None = None) -> raftq.Worker:
    """Make a worker with one version of the code."""
    app = raftq.App("/shop")

    @app.job(schedule=schedule, running_max=running)
    async def look_for_mail() -> None: ...

    return app.worker(client=client)


async def pass_minutes(count: int) -> None:
    for _ in range(count):
        clock.jump(MINUTE_MS)
        await settle()


async def stored(client: AsyncClient) -> tuple[object, ...]:
    """Give what the cluster has: the schedule, whether the code still has it, and the limit."""
    found = [
        (task.value["schedule"], "unused_since" not in task.value)
        for task in await client.tasks("/shop/schedules")
    ]
    return (*found, *[row.running_max for row in await client.settings()])


OLD, NEW = ("30d", 5), ("10d", 1)
HAS_OLD, HAS_NEW = (("30d", True), 5), (("10d", True), 1)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_old_code_that_starts_last_replaces_nothing_while_a_worker_has_new_code(client):
    old = [serving(worker(client, *OLD)) for _ in range(2)]
    async with old[0], serving(worker(client, *NEW)), old[1]:
        assert await stored(client) == HAS_NEW
        await pass_minutes(15)
        assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
@pytest.mark.slow
async def test_code_without_a_schedule_ends_none_that_newer_code_has(client):
    async with serving(worker(client, *NEW)), serving(worker(client, "")):
        await pass_minutes(15)
        assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
@pytest.mark.parametrize("restarts", [True, False])
async def test_old_code_decides_again_some_minutes_after_a_roll_back(client, restarts):
    async with serving(worker(client, *OLD)):
        async with serving(worker(client, *NEW)):
            pass
        if not restarts:  # the new code was tried on one machine only
            await pass_minutes(10)
            assert await stored(client) == HAS_OLD
            return
    async with serving(worker(client, *OLD)):
        assert await stored(client) == HAS_NEW
        await pass_minutes(10)
        assert await stored(client) == HAS_OLD


@pytest.mark.asyncio
async def test_a_schedule_that_newer_code_does_not_have_ends_after_some_minutes(client):
    async with serving(worker(client, *NEW)):
        pass
    async with serving(worker(client, "", 1)):
        await pass_minutes(10)
        assert await stored(client) == (("10d", False), 1)


@pytest.mark.asyncio
async def test_a_schedule_is_written_again_if_a_worker_that_asks_nobody_has_replaced_it(client):
    async with serving(worker(client, *NEW)):
        (task,) = await client.tasks("/shop/schedules")
        await client.modify(changes=[task.change(value=task.value | {"schedule": "30d"})])
        await pass_minutes(2)
        assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
async def test_a_full_node_keeps_no_worker_from_starting():
    queue = MemoryQueue(clock=clock)
    async with queue.async_client() as client:
        queue.fail_next("modify", Overloaded("no room", code="store_full"))
        async with serving(worker(client, *NEW)) as running:
            await pass_minutes(0)
            assert await stored(client) == ()
            assert not running.done()
            await pass_minutes(2)
            assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
async def test_what_is_no_schedule_in_the_place_of_one_stops_no_worker(client):
    await client.put(
        "/shop/schedules", "odd", id="/shop/look_for_mail:schedule", delay=MINUTE_MS / 1_000
    )
    async with serving(worker(client, *NEW)):
        assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
async def test_a_limit_of_an_operator_holds_until_a_worker_starts(client):
    async with serving(worker(client, *NEW)):
        await client.configure("/shop/look_for_mail", running_max=7)
        await pass_minutes(15)
        assert await stored(client) == (("10d", True), 7)


def test_the_code_that_was_seen_last_decides_again_as_soon_as_a_worker_has_it() -> None:
    seen = SeenCode(seen=("a", "b"), current="a")
    assert seen.after_check("b", 0) == SeenCode(seen=("a", "b"), current="b")
    assert seen.after_check("c", 0).current == "c"


def test_many_workers_that_ask_at_once_ask_one_question() -> None:
    seen = SeenCode(seen=("a", "b"), current="b")
    for _ in range(100):
        seen = seen.after_check("a", 1_000_000)
    assert seen.current == "b"
