"""A worker that was paused starts no task whose lease has ended meanwhile."""

import asyncio
from typing import Any

import pytest
from tests.support.client.workers import Held, serving
from tests.support.waiting import until

from raftq import Insert, Task, Worker
from raftq.testing import ManualClock

pytestmark = pytest.mark.asyncio
LEASE_MS = 30_000


def delay_first_claim(monkeypatch, client, *, before_ms: int = 0, after: Any = None) -> None:
    """Let time pass before the node applies the first claim, and await ``after`` before the client reads the reply."""
    claim = client.claim

    async def delayed(*queues: str, **options: Any) -> list[Task]:
        monkeypatch.setattr(client, "claim", claim)
        client.clock.jump(before_ms)
        tasks = await claim(*queues, **options)
        if after is not None:
            await after()
        return tasks

    monkeypatch.setattr(client, "claim", delayed)


async def test_worker_starts_only_tasks_of_old_claim_that_it_still_holds(
    client, other, clock, monkeypatch
):
    taken, held = [], Held()
    await client.put("q", id="taken")
    await client.put("q", id="kept")

    async def pause() -> None:
        clock.jump(LEASE_MS)
        taken.extend(await other.claim("q"))

    delay_first_claim(monkeypatch, client, after=pause)
    worker = Worker(client, "q", handler=held, concurrency=2)
    async with serving(worker):
        await until(lambda: len(held.started) + worker.stats.lost == 2)
    assert sorted(task.id for task in held.started + taken) == ["kept", "taken"]


@pytest.mark.real_time
async def test_worker_calls_batch_of_old_claim_once_without_its_lost_and_cancelled_jobs(
    app, client, other, clock, monkeypatch
):
    calls, taken = [], []

    @app.batch_job(size=4)
    async def index(pages: list[int]) -> None:
        calls.append(pages)

    async def pause() -> None:
        await jobs[0].acancel()
        clock.jump(LEASE_MS)
        taken.extend(await other.claim(index.queue))

    jobs = [await index.aenqueue(page) for page in range(4)]
    delay_first_claim(monkeypatch, client, after=pause)
    async with serving(app.worker(client=client)):
        await until(lambda: calls)
    kept = [page for page in (1, 2, 3) if jobs[page].id != taken[0].id]
    assert [sorted(pages) for pages in calls] == [kept]


async def test_worker_does_not_start_suspect_of_old_claim(client, other, clock, monkeypatch):
    held = Held()
    await client.put("q")
    for _ in range(2):
        await other.claim("q")
        clock.jump(LEASE_MS)

    async def pause() -> None:
        clock.jump(LEASE_MS)
        await other.claim("q")

    delay_first_claim(monkeypatch, client, after=pause)
    worker = Worker(client, "q", handler=held, concurrency=2)
    async with serving(worker):
        await until(lambda: held.started or worker.stats.lost)
    assert not held.started


@pytest.mark.parametrize("stops", [False, True])
async def test_worker_does_not_start_prefetched_task_until_its_ended_lease_is_renewed(
    client, other, clock, monkeypatch, stops
):
    started, resumed, may_renew = [], asyncio.Event(), asyncio.Event()
    modify, renew = client.modify, client.renew

    async def note(task: Task) -> None:
        started.append(task.id)

    async def modify_and_pause(**parts: Any) -> Any:
        modified = await modify(**parts)
        await resumed.wait()
        return modified

    async def renew_later(*tasks: Any, **options: Any) -> Any:
        await may_renew.wait()
        return await renew(*tasks, **options)

    await other.put_many(Insert("q") for _ in range(2))
    monkeypatch.setattr(client, "modify", modify_and_pause)
    monkeypatch.setattr(client, "renew", renew_later)
    worker = Worker(client, "q", handler=note)
    async with serving(worker):
        await until(lambda: worker.stats.claimed == 2)
        clock.jump(LEASE_MS)
        resumed.set()
        await until(lambda: worker.stats.done)
        if stops:
            worker.stop()
            await until(lambda: worker.state != "running")
            await clock.advance(0)
        else:
            assert await other.claim("q")
        may_renew.set()
        await until(lambda: worker.stats.lost or worker.stats.released or len(started) > 1)
    assert (len(started), worker.stats.released) == (1, stops)


@pytest.mark.parametrize(("waited_ms", "ahead_ms"), [(2 * LEASE_MS, 0), (0, 3_600_000)])
async def test_healthy_worker_starts_task_without_renewal(
    client, clock, monkeypatch, waited_ms, ahead_ms
):
    held, own_clock = Held(), ManualClock()
    monkeypatch.setattr(own_clock, "monotonic", clock.monotonic)
    monkeypatch.setattr(own_clock, "time_ms", lambda: clock.time_ms() + ahead_ms)
    await client.put("q")
    delay_first_claim(monkeypatch, client, before_ms=waited_ms)
    worker = Worker(client, "q", handler=held, clock=own_clock)
    async with serving(worker):
        await until(lambda: held.started)
        await clock.advance(0)
        assert worker.stats.renewed == 0


async def test_worker_starts_task_of_old_claim_although_each_renewal_takes_over_half_a_lease(
    client, clock, monkeypatch
):
    held, renew = Held(), client.renew

    async def renew_slowly(*tasks: Any, **options: Any) -> Any:
        await clock.sleep(0.6 * LEASE_MS / 1_000)
        return await renew(*tasks, **options)

    async def pause() -> None:
        clock.jump(LEASE_MS)

    await client.put("q")
    monkeypatch.setattr(client, "renew", renew_slowly)
    delay_first_claim(monkeypatch, client, after=pause)
    worker = Worker(client, "q", handler=held)
    async with serving(worker):
        await until(lambda: worker.stats.claimed)
        await clock.advance(LEASE_MS)
        has_started = bool(held.started)
        monkeypatch.setattr(client, "renew", renew)
        await clock.advance(LEASE_MS)
    assert has_started


async def test_worker_starts_other_tasks_while_one_lease_cannot_be_renewed(
    client, other, clock, monkeypatch
):
    """A renewal waits for as long as the task's shard is down, and the other shards must not wait with it."""
    held, renew, is_shard_up = Held(), client.renew, asyncio.Event()

    async def renew_later(*tasks: Any, **options: Any) -> Any:
        await is_shard_up.wait()
        return await renew(*tasks, **options)

    async def pause() -> None:
        clock.jump(LEASE_MS)
        await other.configure("down", paused=True)
        await other.put("up", id="up")

    await other.put("down", id="down")
    monkeypatch.setattr(client, "renew", renew_later)
    delay_first_claim(monkeypatch, client, after=pause)
    worker = Worker(client, "down", "up", handler=held, concurrency=2)
    async with serving(worker):
        await until(lambda: worker.stats.claimed == 2)
        await clock.advance(0)
        started_in_outage = [task.id for task in held.started]
        is_shard_up.set()
        await until(lambda: len(held.started) == 2)
    assert started_in_outage == ["up"]
