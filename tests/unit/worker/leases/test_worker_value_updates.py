"""Values that running handlers set: written at a bounded rate, without losing the lease."""

import asyncio
from typing import Any

import pytest
from tests.support.client.workers import serving
from tests.support.waiting import until

import raftq
from raftq import Context, Task, Worker
from raftq.testing import ManualClock

LEASE_MS = 6_000


class Counting:
    """A handler that gives its task another value each 100 ms, and ends when it is told."""

    def __init__(self, clock: ManualClock) -> None:
        self.began: list[Any] = []
        self.error: Exception | None = None
        self.is_over = False
        self._clock = clock

    async def __call__(self, task: Task, context: Context) -> None:
        self.began.append(task.value)
        number = task.value
        while not self.is_over:
            number += 1
            context.change_value(number)
            await self._clock.sleep(0.1)
        if self.error is not None:
            raise self.error


@pytest.mark.asyncio
@pytest.mark.slow
async def test_change_value_writes_latest_value_each_second_and_keeps_lease(client, clock):
    handler = Counting(clock)
    task = await client.put("q", 0)
    async with serving(Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)) as running:
        await clock.advance(0)
        first = await client.task(task.id)
        await clock.advance(950)
        assert (await client.task(task.id)).version == first.version
        await clock.advance(50)
        assert (await client.task(task.id)).value > 5
        await clock.advance(3 * LEASE_MS)
        held = await client.task(task.id)
        assert (held.claimant, held.claims) == ("me", 1)
        assert held.value > 180
        assert held.version < 1 + 20 + 8  # its claim, a write each second, its renewals
        handler.is_over = True
        await clock.advance(100)
        assert not await client.tasks("q")
        assert not running.done()


@pytest.mark.asyncio
async def test_change_value_passes_latest_value_to_next_attempt(client, clock):
    handler = Counting(clock)
    handler.error = ValueError("odd")
    await client.put("q", 0)
    async with serving(Worker(client, "q", handler=handler, backoff=0.001)):
        await clock.advance(450)
        handler.is_over = True
        await clock.advance(60)
        assert handler.began[:2] == [0, 5]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "error", [raftq.Unavailable("no leader"), raftq.OutcomeUnknown(idempotency_key="k")]
)
@pytest.mark.slow
async def test_change_value_retries_failed_write(client, clock, queue, error):
    task = await client.put("q", 0)
    queue.fail_next("modify", error)
    handler = Counting(clock)
    async with serving(Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)):
        await clock.advance(2 * LEASE_MS)
        assert (await client.task(task.id)).value > 100
        assert len(handler.began) == 1


@pytest.mark.asyncio
async def test_change_value_logs_rejected_write_and_continues(client, clock, queue, caplog):
    task = await client.put("q", 0)
    queue.fail_next("modify", raftq.TooLarge("too many bytes"))
    handler = Counting(clock)
    async with serving(Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)):
        await clock.advance(0)
        assert (await client.task(task.id)).value == 0
        await clock.advance(1_000)
        assert (await client.task(task.id)).value > 5
    assert "was refused: too many bytes" in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize("does_fail", [False, True])
async def test_change_value_with_non_json_value_harms_neither_worker_nor_task(
    client, clock, caplog, does_fail
):
    async def work(_: Task, context: Context) -> None:
        context.change_value(float("nan"))
        if does_fail:
            raise ValueError("odd")

    await client.put("q", 0)
    worker = Worker(client, "q", handler=work, attempts=1)
    async with serving(worker):
        await until(lambda: worker.stats.done + worker.stats.moved)
    assert worker.stats.moved == does_fail
    assert [task.value for task in await client.tasks("q/err")] == [0] * does_fail
    assert "was refused: the value cannot be written as JSON" in caplog.text


@pytest.mark.asyncio
async def test_change_value_writes_other_tasks_despite_lost_one(client, clock):
    handler = Counting(clock)
    lost, kept = await client.put("q", 0), await client.put("q", 0)
    async with serving(Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000, concurrency=2)):
        await until(lambda: len(handler.began) == 2)
        await client.delete(await client.task(lost.id))
        await clock.advance(1_000)
        (left,) = await client.tasks("q")
        assert (left.id, left.value > 5) == (kept.id, True)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_change_value_throttles_large_values(client, clock):
    async def handler(task: Task, context: Context) -> None:
        for number in range(100):
            context.change_value([*task.value[:-1], number])
            await clock.sleep(0.1)
        await asyncio.Event().wait()

    # Too many bytes for one request.
    tasks = [await client.put("q", ["x" * 400_000, 0]) for _ in range(12)]
    async with serving(Worker(client, "q", handler=handler, concurrency=12)):
        await clock.advance(3_900)
        assert {(await client.task(task.id)).value[-1] for task in tasks} == {0}
        await clock.advance(200)
        assert min([(await client.task(task.id)).value[-1] for task in tasks]) > 30
