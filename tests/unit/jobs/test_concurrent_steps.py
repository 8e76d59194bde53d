"""Concurrent steps of one job, such as an agent's tool calls."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from raftq import App, Snooze, current_job
from raftq.testing import InMemoryApp

app = App("/agents")
ran: list[str] = []
broken: list[str] = []


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    ran.clear()
    broken.clear()
    with InMemoryApp(app) as jobs:
        yield jobs


async def tool(name: str, turns: int = 0) -> str:
    ran.append(name)
    for _ in range(turns):
        await asyncio.sleep(0)
    if name in broken:
        broken.remove(name)
        raise ConnectionError(name)
    return name.upper()


@app.job(keep="1d")
async def ask_all() -> list[str]:
    job = current_job()
    return await asyncio.gather(*[job.astep(tool, name, 9 - n) for n, name in enumerate("abc")])


def test_concurrent_steps_each_get_their_own_result(jobs):
    broken.append("c")
    job = ask_all.enqueue()
    jobs.advance("1m")
    assert job.result() == ["A", "B", "C"]
    assert sorted(ran) == ["a", "b", "c", "c"]


@app.job(keep="1d")
async def branches() -> list[str]:
    job = current_job()

    async def branch(first: str, turns: int) -> str:
        return await job.astep(tool, await job.astep(tool, first, turns))

    async with asyncio.TaskGroup() as group:
        parts = [group.create_task(branch("a", 30)), group.create_task(branch("b", 0))]
    last = await job.astep(tool, "last")
    await job.asleep("1h")
    return [*[part.result() for part in parts], last]


def test_concurrent_steps_replay_despite_completion_order(jobs):
    job = branches.enqueue()
    jobs.advance("2h")
    assert job.result() == ["A", "B", "LAST"]
    assert ran == ["a", "b", "B", "A", "last"]


@app.job(keep="1d")
async def pauses() -> str:
    job = current_job()

    async def work() -> str:
        first = await job.astep(tool, "first", 5)
        return await job.astep(tool, f"{first} and second", 5)

    _, _, worked = await asyncio.gather(job.asleep("2h"), job.asleep("1h"), work())
    return worked


def test_concurrent_steps_continue_during_sleep(jobs):
    job = pauses.enqueue()
    jobs.advance("10m")
    assert ran == ["first", "FIRST and second"]
    jobs.advance("110m")
    assert job.result() == "FIRST AND SECOND"
    assert len(ran) == 2


@app.job(keep="1d")
async def polls_beside_a_pause() -> None:
    job = current_job()
    run = len(ran)

    async def pause() -> None:
        if run == 1:
            await asyncio.Event().wait()  # something outside of steps takes long
        await job.asleep("2h")

    def poll() -> None:
        ran.append("poll")
        if len(ran) < 3:
            raise Snooze("10m")

    async with asyncio.TaskGroup() as group:
        group.create_task(pause())
        group.create_task(job.astep(poll))


def test_sleep_lasts_despite_earlier_wakeup_by_concurrent_step(jobs):
    job = polls_beside_a_pause.enqueue()
    jobs.advance("1h")
    assert (job.status().state, len(ran)) == ("scheduled", 3)
    jobs.advance("1h")
    assert job.status().state == "finished"


@app.job(keep="1d")
async def gives_up_waiting() -> str:
    job = current_job()
    try:
        async with asyncio.timeout(0):
            return await job.astep(tool, "slow", 50)
    except TimeoutError:
        found = await job.astep(tool, "other")
    await job.asleep("1h")
    return found


def test_cancelled_step_is_cancelled_on_every_replay(jobs):
    job = gives_up_waiting.enqueue()
    jobs.advance()
    ran.clear()
    jobs.advance("1h")
    assert (job.result(), ran) == ("OTHER", [])


@app.job(keep="1d")
async def calls_the_same_twice() -> list[str]:
    job = current_job()
    beside = asyncio.create_task(job.astep(tool, "a", 50))
    await asyncio.sleep(0)
    beside.cancel()
    await asyncio.wait([beside])
    alone = "none" if beside.cancelled() else beside.result()
    found = await job.astep(tool, "a", 50)
    await job.asleep("1h")
    return [alone, found]


def test_concurrent_step_does_not_take_result_of_equal_sequential_step(jobs):
    job = calls_the_same_twice.enqueue()
    jobs.advance("2h")
    assert job.result() == ["none", "A"]


@app.job(keep="1d")
def ask_in_threads() -> list[str]:
    job = current_job()
    has_ended = {name: Event() for name in "abc"}

    def look_up(name: str) -> str:
        ran.append(name)
        if name < "c":
            has_ended[chr(ord(name) + 1)].wait(10)
        return name.upper()

    def ask(name: str) -> str:
        result = job.step(look_up, name)
        has_ended[name].set()
        return result

    with ThreadPoolExecutor(3) as threads:
        found = list(threads.map(ask, "abc"))
    job.sleep("1h")
    return [*found, job.step(str.upper, "last")]


def test_step_can_be_called_from_threads_of_sync_job(jobs):
    job = ask_in_threads.enqueue()
    jobs.advance("2h")
    assert job.result() == ["A", "B", "C", "LAST"]
    assert sorted(ran) == ["a", "b", "c"]


@app.job(keep="1d")
def asks_in_threads() -> list[str]:
    job = current_job()
    with ThreadPoolExecutor(2) as threads:
        # Not ``threads.map``: when the first ``wait_for`` ends the run, it cancels a call that has not begun.
        answers = [threads.submit(job.wait_for, name) for name in ("ada", "bob")]
        return [answer.result() for answer in answers]


def test_wait_for_opens_signals_concurrently_from_threads(jobs):
    job = asks_in_threads.enqueue()
    jobs.advance()
    assert [
        len(app.client.tasks(f"/agents/asks_in_threads/ask={name};gc=1")) for name in ("ada", "bob")
    ] == [1, 1]
    for name in ("ada", "bob"):
        assert job.send(name, name.upper())
    jobs.advance()
    assert job.result() == ["ADA", "BOB"]


@app.job(keep="1d")
async def asks_the_same() -> list[str]:
    job = current_job()
    # The list cannot tell these functions apart.
    asks = [lambda name=name, n=n: tool(name, 9 - n) for n, name in enumerate("abc")]
    found = await asyncio.gather(*[job.astep(ask) for ask in asks])
    await job.asleep("1h")
    return found


@pytest.mark.parametrize("failing", ["", "a", "c"])
def test_equal_concurrent_steps_get_results_in_start_order(jobs, failing):
    broken.append(failing)
    job = asks_the_same.enqueue()
    jobs.advance("2h")
    assert job.result() == ["A", "B", "C"]
    assert sorted(ran) == sorted("abc" + failing)


@app.job(keep="1d")
async def overtakes_its_step() -> list[str]:
    job = current_job()
    slow = asyncio.create_task(job.astep(tool, "slow", 500))
    for _ in range(50):  # something outside of steps takes long
        await asyncio.sleep(0)
    return [await job.astep(tool, "quick"), await slow]


def test_overtaken_concurrent_step_is_no_replay_mismatch(jobs):
    broken.append("slow")
    job = overtakes_its_step.enqueue()
    jobs.advance("1m")
    assert (job.result(), ran) == (["QUICK", "SLOW"], ["slow", "quick", "slow"])
