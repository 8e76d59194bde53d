"""A task whose leases keep expiring runs alone, so that a crash counts only against the task that causes it."""

import asyncio
from collections.abc import Callable

import pytest
from tests.support.client.workers import Held, crash, serving
from tests.support.waiting import until

import raftq
from raftq import AsyncClient, Task, Worker
from raftq.testing import ManualClock

pytestmark = pytest.mark.asyncio
LEASE_MS = 30_000
MAX_WAIT_MS = 60_000


async def put_suspects(
    client: AsyncClient, clock: ManualClock, *ids: str, expired_leases: int = 2
) -> None:
    """Insert tasks into "suspects" whose next claim finds so many expired leases."""
    for id_ in ids:
        await client.put("suspects", id=id_)
    await expire(client, clock, "suspects", expired_leases)


async def expire(client: AsyncClient, clock: ManualClock, queue: str, times: int) -> None:
    for _ in range(times):
        assert await client.claim(queue, lease=0.001, limit=100)
        clock.jump(1)


class Gates:
    """A handler whose tasks each run until the test opens their gate."""

    def __init__(self) -> None:
        self.running: set[str] = set()
        self.started: list[Task] = []
        self._gates: dict[str, asyncio.Event] = {}

    def open(self, id_: str) -> None:
        self._gates[id_].set()

    async def __call__(self, task: Task) -> None:
        self.running.add(task.id)
        self.started.append(task)
        try:
            await self._gates.setdefault(task.id, asyncio.Event()).wait()
        finally:
            self.running.discard(task.id)


async def restart_after_each_crash(
    make_worker: Callable[[], Worker], has_crashed: asyncio.Event, clock: ManualClock
) -> None:
    """Run one worker after the other, as a supervisor does, until one survives."""
    while True:
        has_crashed.clear()
        async with serving(worker := make_worker()):
            for _ in range(20):
                await clock.advance(1_000)
                if has_crashed.is_set():
                    break
            else:
                return
            crash(worker)
        clock.jump(LEASE_MS)


@pytest.mark.parametrize("poison", [{"a"}, {"a", "c"}])
async def test_worker_dead_letters_only_the_tasks_that_crash_it(client, other, clock, poison):
    has_crashed = asyncio.Event()

    async def work(task: Task) -> None:
        if task.id in poison:
            has_crashed.set()
        await clock.sleep(2)

    for id_ in "abcd":
        await other.put("q", id=id_)
    await restart_after_each_crash(
        lambda: Worker(client, "q", handler=work, concurrency=8, max_expired_leases=4),
        has_crashed,
        clock,
    )
    assert {task.id for task in await other.tasks("q/err")} == poison
    assert await other.tasks("q") == []


@pytest.mark.parametrize("concurrency", [1, 8])
async def test_worker_finishes_jobs_behind_the_oldest_that_crashes_it(
    client, other, clock, concurrency
):
    app, has_crashed, done = raftq.App("/shop"), asyncio.Event(), []

    @app.job
    async def work(number: int) -> None:
        if number == 0:
            has_crashed.set()
        await clock.sleep(2)
        done.append(number)

    for number in range(5):
        await other.put(work.queue, {"number": number})
    await restart_after_each_crash(
        lambda: app.worker(client=client, concurrency=concurrency), has_crashed, clock
    )
    assert done == [1, 2, 3, 4]
    assert [task.value for task in await other.tasks(f"{work.queue}/err")] == [{"number": 0}]


@pytest.mark.parametrize("poison_steps", [1, 3])
@pytest.mark.real_time
async def test_worker_fails_only_the_steps_that_crash_it(queue, client, clock, poison_steps):
    has_crashed = asyncio.Event()

    async def step(is_poison: bool) -> None:
        if is_poison:
            has_crashed.set()
        await clock.sleep(2)

    with queue.client() as enqueuer:
        app = raftq.App("/shop", enqueuer)

        @app.workflow
        async def order(flow, steps: list[bool]) -> list[bool]:
            attempts = [flow.step(step, is_poison) for is_poison in steps]
            return [not error for error in await asyncio.gather(*attempts, return_exceptions=True)]

        guilty = await order.aenqueue([False] + [True] * poison_steps)
        healthy = await order.aenqueue([False, False])
        await restart_after_each_crash(
            lambda: app.worker(client=client, concurrency=8), has_crashed, clock
        )
        assert [(await each.astatus()).state for each in (guilty, healthy)] == ["finished"] * 2
        assert await guilty.aresult() == [True] + [False] * poison_steps
        assert await healthy.aresult() == [True, True]


async def test_suspect_waits_for_running_tasks_and_then_runs_alone(client, other, clock):
    gates = Gates()
    await other.put("q", id="before")
    async with serving(Worker(client, "q", handler=gates, concurrency=4)):
        await until(lambda: gates.running)
        await move_in_suspect(other, clock)
        await other.put("q", id="after")
        await clock.advance(LEASE_MS + 1_000)
        assert gates.running == {"before"}
        assert (await other.task("s")).claims == 3  # its lease was renewed meanwhile
        gates.open("before")
        await clock.advance(0)
        assert gates.running == {"s"}
        assert gates.started[-1].modified == clock.time_ms()  # workflows read the time from it
        gates.open("s")
        await clock.advance(0)
        assert gates.running == {"after"}


async def move_in_suspect(other: AsyncClient, clock: ManualClock, id_: str = "s") -> None:
    """Let a worker of "q" claim a suspect."""
    await put_suspects(other, clock, id_)
    third = await other.task(id_)
    await other.modify(changes=[third.change(queue="q", delay=0, expired_leases=2)])
    await clock.advance(0)


async def test_task_with_one_expired_lease_runs_with_others(client, other, clock):
    gates = Gates()
    await put_suspects(other, clock, "a", "b", expired_leases=1)
    async with serving(Worker(client, "suspects", handler=gates, concurrency=2)):
        await until(lambda: gates.running == {"a", "b"})


@pytest.mark.parametrize(("has_started", "expired_leases"), [(False, 2), (True, 3)])
async def test_crash_counts_against_suspect_only_once_it_runs(
    client, other, clock, has_started, expired_leases
):
    gates = Gates()
    await other.put("q", id="before")
    async with serving(worker := Worker(client, "q", handler=gates, concurrency=2)):
        await until(lambda: gates.running)
        await move_in_suspect(other, clock)
        if has_started:
            gates.open("before")
            await until(lambda: "s" in gates.running)
        crash(worker)
    clock.jump(LEASE_MS)
    claimed = {task.id: task for task in await other.claim("q", limit=2)}
    assert claimed["s"].expired_leases == expired_leases


async def test_worker_leaves_further_suspects_to_other_workers(client, other, clock):
    gates = Gates()
    await put_suspects(other, clock, "likely-guilty", expired_leases=1)
    await put_suspects(other, clock, "likely-healthy")
    async with serving(Worker(client, "suspects", handler=gates, concurrency=4)):
        await clock.advance(0)
        assert gates.running == {"likely-healthy"}
        (task,) = await other.claim("suspects")
    assert (task.id, task.expired_leases) == ("likely-guilty", 3)


async def test_stop_releases_waiting_suspect_at_once_as_a_suspect(client, other, clock):
    gates = Gates()
    await other.put("q", id="before")
    async with serving(worker := Worker(client, "q", handler=gates, concurrency=2)):
        await until(lambda: gates.running)
        await move_in_suspect(other, clock)
        worker.stop()
        await until(lambda: worker.stats.released)
        (task,) = await other.claim("q")
        assert (task.id, task.expired_leases, gates.running) == ("s", 2, {"before"})


async def test_worker_claims_again_when_waiting_suspect_is_lost(client, other, clock):
    gates = Gates()
    await other.put("q", id="before")
    async with serving(Worker(client, "q", handler=gates, concurrency=2)):
        await until(lambda: gates.running)
        await move_in_suspect(other, clock)
        await client.delete(await other.task("s"))
        await other.put("q", id="after")
        await clock.advance(LEASE_MS // 2)
        assert gates.running == {"before", "after"}


@pytest.mark.real_time
async def test_cancelled_job_stops_waiting_to_run_alone(queue, client, other, clock):
    held = Held()
    with queue.client() as enqueuer:
        app = raftq.App("/shop", enqueuer)

        @app.job(keep="1h")
        async def work() -> None:
            await held(None)

        suspect = await work.aenqueue()
        await expire(other, clock, work.queue, 2)
        await work.aenqueue()
        async with serving(app.worker(client=client, concurrency=2)):
            await clock.advance(0)
            await suspect.acancel()
            await work.aenqueue()
            await clock.advance(LEASE_MS // 2)
            assert len(held.started) == 2
            assert (await other.task(suspect.id)).queue == "/shop/work/done/gc=0"


async def test_long_task_idles_the_worker_only_once_and_suspect_runs_later(client, other, clock):
    gates = Gates()
    await other.put("q", id="long")
    async with serving(Worker(client, "q", handler=gates, concurrency=4)):
        await until(lambda: gates.running)
        await move_in_suspect(other, clock)
        await clock.advance(MAX_WAIT_MS + 20_000)  # the suspect has come back by now
        await other.put("q", id="next")
        await clock.advance(0)
        assert gates.running == {"long", "next"}
        gates.open("long")
        await clock.advance(MAX_WAIT_MS + 20_000)  # the second wait may take twice as long
        gates.open("next")
        await clock.advance(0)
        assert gates.running == {"s"}
        assert gates.started[-1].expired_leases == 2


@pytest.mark.parametrize("max_expired_leases", [1, 4])
async def test_batch_job_that_crashes_its_worker_is_the_only_dead_letter(
    app, client, other, clock, max_expired_leases
):
    has_crashed, done = asyncio.Event(), []

    @app.batch_job(size=8, wait=0)
    async def work(items: list[int]) -> None:
        if 5 in items:
            has_crashed.set()
            await asyncio.Event().wait()
        done.extend(items)

    for item in range(20):
        await other.put(work.queue, {"item": item})
    await other.configure(work.queue, max_expired_leases=max_expired_leases)
    await restart_after_each_crash(
        lambda: app.worker(client=client, concurrency=2),
        has_crashed,
        clock,
    )
    assert [task.value["item"] for task in await other.tasks(work.dead_letter_queue)] == [5]
    assert (set(done), await other.tasks(work.queue)) == (set(range(20)) - {5}, [])
