"""Workflows that started with other code: the mismatch is detected in time, and the job can be recovered."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial

import pytest
from tests.support.client.workers import serving, until

import raftq
from raftq import App, JobFailed, current_job
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue

app = App("/shop")
done: list[str] = []
code: list[Callable[[raftq.CurrentJob], object]] = []
"""What the function does now."""


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    done.clear()
    with InMemoryApp(app, now=datetime(2030, 1, 1, tzinfo=UTC)) as jobs:
        yield jobs


def pack(number: int) -> None:
    done.append(f"pack {number}")


def weigh(number: int) -> None:
    done.append(f"weigh {number}")


@app.job(keep="30d")
def order() -> str:
    job = current_job()
    try:
        code[0](job)
    except Exception:  # noqa: BLE001 - as users write it
        done.append("refund")
    job.sleep("1d")
    return "sent"


@pytest.mark.slow
def test_replay_stops_at_changed_step(jobs):
    code[:] = [lambda job: job.step(pack, 7)]
    job = order.enqueue()
    jobs.advance("1h")
    code[:] = [lambda job: job.step(weigh, 7)]
    jobs.advance("1d")
    assert "step 1 was pack(7) and is now weigh(7); the job waits for" in job.status().error
    assert job.status().reason.startswith("it waits for a worker whose code it fits")
    code[:] = [lambda job: job.step(pack, 7)]
    jobs.advance("10m")
    assert (job.result(), done) == ("sent", ["pack 7"])


@pytest.mark.slow
def test_replay_mismatch_dead_letters_after_an_hour_and_requeues_from_step(jobs):
    code[:] = [lambda job: job.step(pack, 7)]
    job = order.enqueue()
    jobs.advance("1h")
    code[:] = [lambda job: job.step(pack, 8)]
    jobs.advance("2d")
    with pytest.raises(JobFailed, match=r"step 1 was pack\(7\) and is now pack\(8\)"):
        job.result()
    job.requeue(step=1)
    jobs.advance("2d")
    assert (job.result(), done) == ("sent", ["pack 7", "pack 8"])


@pytest.mark.slow
def test_replay_stops_at_result_violating_new_type_hint(jobs):
    def weight() -> int:
        return 5

    def text() -> str:
        return "5 kg"

    text.__name__ = "weight"
    code[:] = [lambda job: job.step(weight)]
    job = order.enqueue()
    jobs.advance("1h")
    code[:] = [lambda job: job.step(text)]
    jobs.advance("1d")
    assert "weight(): result: Expected `str`, got `int`" in job.status().error
    assert done == []


@pytest.mark.slow
def test_replay_stops_at_child_result_violating_new_type_hint(jobs):
    @app.job
    def part(number: int) -> int:
        return number

    new = App("/shop")

    @new.job(name="part")
    def new_part(_number: int) -> str: ...

    code[:] = [lambda job: job.map(part, [7])]
    job = order.enqueue()
    jobs.advance("1h")
    code[:] = [lambda job: job.map(new_part, [7])]
    jobs.advance("1d")
    assert "map(" in job.status().error
    assert "Expected `str`, got `int`; the job waits for" in job.status().error
    assert done == []


def test_job_created_lets_only_new_jobs_run_added_step(jobs):
    def with_new_step(job: raftq.CurrentJob) -> None:
        if job.created > datetime(2030, 1, 2, tzinfo=UTC):
            job.step(weigh, 7)
        job.step(pack, 7)

    code[:] = [lambda job: job.step(pack, 7)]
    old = order.enqueue()
    jobs.advance("23h")
    code[:] = [with_new_step]
    jobs.advance("2h")
    new = order.enqueue()
    jobs.advance("2d")
    assert (old.result(), new.result()) == ("sent", "sent")
    assert done == ["pack 7", "weigh 7", "pack 7"]


@pytest.mark.slow
def test_replay_compares_long_arguments_fully(jobs):
    code[:] = [lambda job: job.step(len, "x" * 500 + "a")]
    job = order.enqueue()
    jobs.advance("1h")
    code[:] = [lambda job: job.step(len, "x" * 500 + "b")]
    jobs.advance("1d")
    assert "step 1 was len" in job.status().error


@pytest.mark.asyncio
async def test_stopping_worker_starts_no_new_step():
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    shop = App("/deployed", queue.client())
    ran: list[int] = []

    async def work(number: int) -> None:
        ran.append(number)
        await clock.sleep(1)

    @shop.job(keep="1h")
    async def long() -> None:
        for number in range(3):
            await current_job().astep(work, number)

    async with queue.async_client() as client:
        worker = shop.worker(client=client)
        async with serving(worker) as running:
            job = await long.aenqueue()
            await until(lambda: ran)
            worker.stop()
            await clock.advance(1_500)
            await running
        assert ((await job.astatus()).state, ran) == ("waiting", [0])
        async with serving(shop.worker(client=client)):
            await clock.advance(5_000)
            await job.aresult()
    assert ran == [0, 1, 2]


@pytest.mark.slow
def test_replay_compares_arguments_of_partial(jobs):
    code[:] = [lambda job: job.step(partial(pack, number=7))]
    job = order.enqueue()
    jobs.advance("1h")
    code[:] = [lambda job: job.step(partial(pack, 8))]
    jobs.advance("1d")
    assert "step 1 was pack(number=7) and is now pack(8)" in job.status().error


items: list[int] = []


@app.job(keep="30d")
async def gathers() -> None:
    job = current_job()
    await asyncio.gather(*[job.astep(pack, item) for item in items])
    await job.asleep("1d")


@app.job(keep="30d")
def uses_threads() -> None:
    job = current_job()
    with ThreadPoolExecutor(1) as threads:
        list(threads.map(partial(job.step, pack), items))
    job.sleep("1d")


@pytest.mark.parametrize("function", [gathers, uses_threads])
@pytest.mark.parametrize(
    ("changed", "said"),
    [([7, 9], "step 2 was pack(8) and is now pack(9)"), ([7, 8, 9], "step 3 was sleep(")],
)
@pytest.mark.slow
def test_replay_stops_at_changed_concurrent_step(jobs, function, changed, said):
    items[:] = [7, 8]
    job = function.enqueue()
    jobs.advance("1h")
    items[:] = changed
    jobs.advance("1d")
    assert done == ["pack 7", "pack 8"]
    assert said in job.status().error
