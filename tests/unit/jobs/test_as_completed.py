"""``raftq.as_completed``: what it yields, when it gives up, and how much it reads."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftq import (
    App,
    AsyncClient,
    AsyncFlow,
    ConnectionLost,
    JobFailed,
    JobNotFound,
    Reject,
    as_completed,
)
from raftq.jobs import waiting
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue

app = App("/shop")


@app.job(keep="1h")
def invert(number: int) -> float:
    if not number:
        raise Reject("it is zero")
    return 1 / number


@app.job(keep="1h", external=True)
def approve(order: int) -> bool: ...  # type: ignore[empty-body]


class SkippingClock(ManualClock):
    """Jumps to the end of each sleep."""

    async def sleep_until(self, at_s: float) -> None:
        self.jump(round(1_000 * max(0, at_s - self.monotonic())))


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SkippingClock:
    monkeypatch.setattr(waiting, "SYSTEM_CLOCK", skipping := SkippingClock())
    return skipping


@pytest.fixture
def _cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give the app a cluster without a worker. Unlike ``InMemoryApp``, it does not cut waits short."""
    with MemoryQueue().client() as client:
        monkeypatch.setattr(app, "client", client)
        yield


def before_each_poll(monkeypatch: pytest.MonkeyPatch, action: Callable[[set[str]], object]) -> None:
    tasks = AsyncClient.tasks

    async def read(client: AsyncClient, **options: Any) -> Any:
        action(options["id"])
        return await tasks(client, **options)

    monkeypatch.setattr(AsyncClient, "tasks", read)


def test_as_completed_yields_jobs_as_they_end() -> None:
    with InMemoryApp(app) as jobs:
        late, early = invert.options(delay="1m").enqueue(2), invert.enqueue(4)
        ended = as_completed(job for job in [late, early])
        jobs.advance()
        assert (len(ended), next(ended)) == (2, early)
        jobs.advance("1m")
        assert [job.result() for job in ended] == [0.5]
        assert list(as_completed([])) == []


def test_as_completed_leaves_failures_and_cancellations_to_result() -> None:
    with InMemoryApp(app) as jobs:
        failed, cancelled = invert.enqueue(0), invert.enqueue(1)
        cancelled.cancel()
        jobs.advance()
        assert set(as_completed([failed, cancelled])) == {failed, cancelled}
        with pytest.raises(JobFailed, match="it is zero"):
            failed.result()


def test_as_completed_yields_one_handle_for_each_input() -> None:
    with app.inline():
        first, repeat = (invert.options(key="a").enqueue(2) for _ in range(2))
        handles = [first, first, repeat, invert.job("a")]
        assert sorted(as_completed(handles), key=id) == sorted(handles, key=id)


def test_as_completed_follows_key_to_replacement() -> None:
    with InMemoryApp(app) as jobs:
        invert.options(key="a").enqueue(2)
        by_key = invert.job("a")
        by_key.status()
        invert.options(key="a", replace=True).enqueue(4)
        with pytest.raises(TimeoutError, match=r"call InMemoryApp.advance\(\)"):
            next(as_completed([by_key]))
        jobs.advance()
        assert next(as_completed([by_key])).result() == 0.25


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_as_completed_takes_workflows_and_several_apps_with_async_for() -> None:
    other = App("/billing")

    @other.workflow
    async def remind(flow: AsyncFlow) -> float:
        await flow.sleep("1m")
        return 7.0

    with InMemoryApp(app) as shop, InMemoryApp(other) as billing:
        handles = [await remind.aenqueue(), await invert.aenqueue(2)]
        await billing.aadvance()
        await shop.aadvance()
        results = []
        async for job in as_completed(handles):
            results.append(await job.aresult())
            await billing.aadvance("1m")
        assert results == [0.5, 7.0]


def test_as_completed_sees_what_loop_finishes_in_inline_mode() -> None:
    with app.inline():
        approval, never = approve.enqueue(1), approve.enqueue(2)
        ended = as_completed([approval, never, invert.enqueue(2)])
        assert next(ended).result() == 0.5
        approval.finish(result=True)
        assert next(ended) is approval
        with pytest.raises(TimeoutError, match="1 of 3 jobs have not ended"):
            next(ended)


def test_as_completed_takes_jobs_whose_function_has_no_keep() -> None:
    other = App("/billing")
    charge = other.job(name="charge")(lambda: 7)
    with InMemoryApp(other) as jobs:
        kept, unkept = other.find(charge.options(keep="1h").enqueue().id), charge.enqueue()
        with pytest.raises(TimeoutError, match="2 of 2"):
            next(as_completed([kept, unkept]))
        jobs.advance()
        assert set(as_completed([kept, unkept])) == {kept, unkept}
        assert kept.result() == 7


def test_as_completed_leaves_missing_or_unrelated_task_to_result() -> None:
    with InMemoryApp(app) as jobs:
        expired, unrelated = invert.enqueue(2), invert.job(id=approve.enqueue(1).id)
        jobs.advance("2h")
        debounced = invert.options(key="k", replace=True)
        replaced, latest = debounced.enqueue(1), debounced.enqueue(4)
        jobs.advance()
        missing = {expired, unrelated, replaced, invert.job("unused")}
        assert set(as_completed([*missing, latest])) == {*missing, latest}
        for job in missing:
            with pytest.raises(JobNotFound):
                job.result()


def test_as_completed_refuses_to_wait_inside_job() -> None:
    other = App("/billing")

    @other.job
    def wait() -> None:
        list(as_completed([approve.enqueue(1)]))

    with app.inline(), other.inline(), pytest.raises(Reject, match="cannot wait"):
        wait.enqueue()


@pytest.mark.usefixtures("_cluster")
def test_as_completed_has_one_deadline(clock: SkippingClock) -> None:
    first, second, never = (approve.enqueue(order) for order in range(3))
    ended = as_completed([first, second, never], timeout="1m")
    for job in (first, second):
        clock.jump(20_000)
        job.finish(result=True)
        assert next(ended) is job
    with pytest.raises(TimeoutError, match=f"1 of 3 jobs have not ended yet, such as .*{never.id}"):
        next(ended)
    assert clock.monotonic() == 60


@pytest.mark.usefixtures("_cluster")
def test_as_completed_polls_again_before_timing_out_slow_reader(clock: SkippingClock) -> None:
    first, second = approve.enqueue(1), approve.enqueue(2)
    first.finish(result=True)
    ended = as_completed([first, second], timeout="1m")
    assert next(ended) is first
    second.finish(result=True)
    clock.jump(120_000)
    assert list(ended) == [second]


@pytest.mark.usefixtures("_cluster")
def test_as_completed_continues_through_outage(monkeypatch, clock: SkippingClock) -> None:
    def fail(_ids: set[str]) -> None:
        if 1 <= clock.monotonic() < 30 or clock.monotonic() > 40:
            raise ConnectionLost("connection refused")

    before_each_poll(monkeypatch, fail)
    first, second, never = (approve.enqueue(order) for order in range(3))
    first.finish(result=True)
    ended = as_completed([first, second, never], timeout="1m")
    assert next(ended) is first
    second.finish(result=True)
    clock.jump(1_000)
    assert next(ended) is second
    with pytest.raises(TimeoutError, match="connection refused"):
        next(ended)
    with pytest.raises(ConnectionLost):  # a wrong URL must not make it wait for ever
        next(as_completed([first]))


@pytest.mark.usefixtures("_cluster")
@pytest.mark.asyncio
@pytest.mark.real_time
async def test_as_completed_loses_no_job_if_poll_is_cancelled(monkeypatch) -> None:
    job = await approve.aenqueue(1)
    await job.afinish(result=True)
    ended = as_completed([job])
    step = asyncio.ensure_future(anext(ended))
    loop = asyncio.get_running_loop()
    before_each_poll(monkeypatch, lambda _ids: loop.call_soon_threadsafe(step.cancel))
    await asyncio.wait([step])
    assert step.cancelled()
    assert [it async for it in ended] == [job]


@pytest.mark.usefixtures("_cluster")
def test_as_completed_polls_in_turns_and_slows_down_while_no_job_ends(monkeypatch) -> None:
    polls: list[set[str]] = []
    before_each_poll(monkeypatch, polls.append)
    monkeypatch.setattr(waiting, "JOBS_PER_POLL", 10)
    jobs = [approve.enqueue(order) for order in range(25)]
    with pytest.raises(TimeoutError):
        next(as_completed(jobs, timeout="1m"))
    assert [len(ids) for ids in polls[:4]] == [10, 10, 5, 10]
    assert set().union(*polls[-3:]) == {job.id for job in jobs}
    assert 60 < len(polls) < 90
