"""Concurrency and rate limits, per function and per group, on an in-memory node."""

from functools import partial

import pytest
from tests.support.client.recording_client import RecordingClient
from tests.unit.jobs.memory_worker import working_on

from raftq import App, JobNotFound, PermissionDenied
from raftq.client.sync_client import bridge_of
from raftq.jobs.deploys.declarations import declaration_of
from raftq.jobs.deploys.queue_settings import write_settings
from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.queue_settings import Settings

pytestmark = pytest.mark.real_time

clock = ManualClock()
queue = MemoryQueue(clock=clock)
working = partial(working_on, queue, clock)


@App("/shop", queue.client()).job
def ship(order: int) -> None: ...


@pytest.mark.asyncio
async def test_max_running_caps_concurrent_jobs() -> None:
    other = App("/limited", queue.client())
    running: list[int] = []

    @other.job(max_running=2)
    async def sync(number: int) -> None:
        running.append(number)
        await clock.sleep(1)
        running.remove(number)

    async with queue.async_client() as client:
        await client.configure(sync.queue, order="fifo", max_tasks=9)
        async with other.batch():
            jobs = [await sync.aenqueue(number) for number in range(5)]
        async with working(other):
            for number in (0, 2, 4):
                await clock.advance(0)
                assert running == [number, number + 1][: 5 - number]
                await clock.advance(1_000)
        with pytest.raises(JobNotFound):
            await jobs[-1].astatus()
        (row,) = [row for row in await client.settings() if row.pattern == sync.queue]
        assert (row.order, row.max_running, row.max_tasks) == ("fifo", 2, 9)
        await client.configure(sync.queue)


def test_write_settings_without_permission_suggests_command() -> None:
    client = RecordingClient(configure=PermissionDenied("no"))
    limited = App("/limited").job(max_running=2, rate="20/m")(ship.function)
    with pytest.raises(
        PermissionDenied, match="queues set /limited/ship --max-running 2 --rate 20/m"
    ):
        bridge_of(client).run(
            lambda client: write_settings(client, {declaration_of(limited): {}}, set())
        )


def test_write_settings_keeps_queue_only_limit_and_logs_removal_command(caplog) -> None:
    left = Settings(pattern="/left/ship", order="fifo", max_running=1, rate="2/s")
    client = RecordingClient(settings=[left])
    function = App("/left").job(rate="5/s")(ship.function)
    bridge_of(client).run(
        lambda client: write_settings(client, {declaration_of(function): {}}, set())
    )
    assert client.calls[-1] == (
        "configure",
        ("/left/ship",),
        {"rate": "5/s"},
    )
    assert "remove it: raftq queues set /left/ship --max-running 0" in caplog.text


def test_write_settings_without_limits_needs_no_read_permission() -> None:
    client = RecordingClient(settings=PermissionDenied("no"))
    bridge_of(client).run(lambda client: write_settings(client, {declaration_of(ship): {}}, set()))


@pytest.mark.asyncio
async def test_rate_caps_job_starts() -> None:
    other = App("/rated", queue.client())
    begun: list[int] = []

    @other.job(rate="2/s")
    async def call(number: int) -> None:
        begun.append(number)

    async with queue.async_client() as client:
        async with other.batch():
            for number in range(4):
                await call.aenqueue(number)
        async with working(other):
            for count in (2, 3, 4):
                await clock.advance(0)
                assert len(begun) == count
                await clock.advance(500)
        await client.configure(call.queue)
    with pytest.raises(ValueError, match="100/s"):
        other.job(name="fast", rate="2/day")(call.function)


@pytest.mark.asyncio
async def test_job_groups_run_round_robin_within_limit() -> None:
    other = App("/grouped", queue.client())
    running: list[str] = []

    @other.job(max_running_per_group=1, rate_per_group="1/s")
    async def export(customer: str) -> None:
        running.append(customer)
        await clock.sleep(1)

    async with queue.async_client() as client:
        await client.configure(export.queue, order="fifo")
        async with other.batch():
            for customer in "aaab":
                await export.options(group=customer).aenqueue(customer)
        async with working(other):
            await clock.advance(0)
            assert running == ["a", "b"]
            await clock.advance(1_000)
            assert running == ["a", "b", "a"]
            await clock.advance(2_000)
        await client.configure(export.queue)
    with pytest.raises(ValueError, match="integers of 1 or more"):
        other.job(name="none", max_running_per_group=0)(export.function)
    with pytest.raises(ValueError, match="100/s"):
        other.job(name="fast", rate_per_group="2/day")(export.function)


@pytest.mark.asyncio
async def test_order_priority_runs_jobs_by_priority() -> None:
    other = App("/ordered", queue.client())
    runs: list[int] = []

    @other.job(order="priority", max_running=1)
    async def send(number: int) -> None:
        runs.append(number)

    async with other.batch():
        for number in (1, 3, 2, 5, 4):
            await send.options(priority=number).aenqueue(number)
    async with working(other):
        await clock.advance(0)
    assert runs == [5, 4, 3, 2, 1]
    with pytest.raises(ValueError, match="order= is one of random, fifo, priority"):
        other.job(order="lifo")(ship.function)  # type: ignore[call-overload]
