"""``app.inline()``: jobs run as they are enqueued, and their handles work without a node."""

import asyncio
import threading
from functools import partialmethod
from typing import Any

import pytest

import raftq
from raftq import App, Job, JobFailed, JobNotFound, current_job
from raftq.jobs import JobFunction
from raftq.jobs.definition import app_state
from raftq.transport.clock import SystemClock
from raftq.worker.execution import WorkTimeoutError

pytestmark = pytest.mark.real_time

app = App("/shop", "raftq://127.0.0.1:1", timeout=0)  # no node is there
ran: list[object] = []


@app.job(keep="1h")
def add(first: int, second: int = 0) -> int:
    ran.append(first)
    current_job().progress = "adding"
    return first + second


@app.job(keep="1h")
async def double(number: Job[int]) -> int:
    return 2 * number.result()


@app.job
def forget(number: int) -> None:
    ran.append(number)


@app.job(keep="1h")
def put_off() -> int:
    ran.append("put off")
    raise raftq.Snooze("10m")


@app.job(keep="1h", attempts=3)
def fail() -> None:
    raise ValueError(7)


@app.job(external=True, keep="1h")
def approve(order: int) -> int:
    raise AssertionError("people do this")


@pytest.fixture(autouse=True)
def inline() -> Any:
    ran.clear()
    with app.inline():
        yield


def test_inline_job_is_finished_after_enqueue() -> None:
    job = add.enqueue(1)
    status = job.status()
    assert (status.state, status.reason, status.progress) == ("finished", "", "adding")
    assert not job.cancel()
    assert not job.finish(3)
    assert [found.id for found in app.jobs("finished")] == [job.id]


@pytest.mark.asyncio
async def test_inline_job_handle_works_in_event_loop() -> None:
    job = await add.aenqueue(1)
    assert (await job.astatus()).state == job.status().state == "finished"
    await job.arequeue()
    assert ran == [1, 1]
    assert await (await double.aenqueue(job)).aresult() == 2


def test_inline_requeue_runs_finished_job_again() -> None:
    job = add.enqueue(1, 2)
    job.requeue()
    assert ran == [1, 1]
    assert job.result() == 3


def test_inline_job_without_keep_is_not_found() -> None:
    job = forget.enqueue(1)
    with pytest.raises(JobNotFound, match="keep="):
        job.status()
    assert not job.cancel()


def test_inline_snoozed_job_stays_scheduled() -> None:
    job = put_off.enqueue()
    assert job.status().state == "scheduled"
    with pytest.raises(TimeoutError, match="has not finished yet: it is snoozed"):
        job.result()
    assert ran == ["put off"]
    assert job.cancel()
    with pytest.raises(JobFailed, match="cancelled"):
        job.result()


def test_inline_job_that_raises_is_failed() -> None:
    with pytest.raises(ValueError, match="7"):
        fail.options(key="report").enqueue()
    status = fail.job("report").status()
    assert (status.state, status.attempt) == ("failed", 3)
    with pytest.raises(JobFailed, match="ValueError: 7"):
        fail.job("report").result()


def test_inline_external_job_blocks_dependents_until_finished() -> None:
    approval = approve.enqueue(7)
    price = double.enqueue(approval)
    assert (approval.status().state, price.status().state) == ("waiting", "blocked")
    assert approval.finish(21)
    assert price.result() == 42


def test_inline_key_is_taken_while_job_is_kept() -> None:
    def enqueue(function: JobFunction[[int], Any]) -> bool:
        return function.options(key="order-7").enqueue(1).is_new

    assert [enqueue(add), enqueue(add)] == [True, False]  # type: ignore[arg-type]
    assert [enqueue(forget), enqueue(forget)] == [True, True]
    assert ran == [1, 1, 1]


def test_inline_job_runs_after_clock_is_set_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    forget.enqueue(1)
    monkeypatch.setattr(SystemClock, "time_ms", lambda _clock: 0)
    forget.enqueue(2)
    assert ran == [1, 2]


def test_inline_async_job_can_call_sync_enqueue() -> None:
    @app.job
    async def follow(number: int) -> None:
        ran.append(number)
        if number:
            follow.enqueue(number - 1)

    follow.enqueue(2)
    assert ran == [2, 1, 0]


def test_inline_job_status_is_running_during_run() -> None:
    states = []

    @app.middleware
    def look(job: raftq.CurrentJob) -> Any:
        states.append(forget.job(id=job.id).status().state)
        yield

    try:
        forget.enqueue(1)
        asyncio.run(forget.aenqueue(2))  # type: ignore[arg-type]
    finally:
        app_state(app).middlewares.clear()
    assert states == ["running", "running"]


def test_inline_runs_jobs_across_apps() -> None:
    pictures, pages = App("/pictures"), App("/pages")

    @pictures.job(keep="1h")
    def shrink(name: str) -> str:
        return f"small {name}"

    @pages.job(keep="1h")
    def publish(picture: Job[str]) -> str:
        return picture.result()

    @pages.job
    def begin(name: str) -> None:
        job = current_job()
        job.then(publish.options(key=name), job.then(shrink, name))

    with pages.inline(), pictures.inline():
        begin.enqueue("cat")
        assert publish.job("cat").result() == "small cat"


def test_inline_job_can_be_cancelled_or_replaced_while_running() -> None:
    app, began = App("/shop"), list[int]()

    @app.job(keep="1h")
    def reindex(page: int) -> None:
        began.append(page)
        if page < 100:
            current_job().then(reindex, 100 * page)
        if page == 1:
            reindex.options(key="a", replace=True).enqueue(2)
        if page == 2:
            reindex.job("a").cancel()

    with app.inline():
        job = reindex.options(key="a").enqueue(1)
        assert sorted(began) == [1, 2, 100]
        assert (job.status().state, reindex.job("a").status().state) == ("finished", "cancelled")


def test_inline_batch_runs_on_exit_unless_aborted() -> None:
    with app.batch():
        first = add.enqueue(1)
        after = add.options(after=[first]).enqueue(2)
        assert ran == []
    assert ran == [1, 2]
    assert (first.result(), after.result()) == (1, 2)
    with pytest.raises(ZeroDivisionError), app.batch():
        add.enqueue(add.enqueue(3).is_new // 0)
    assert ran == [1, 2]


@pytest.mark.asyncio
async def test_inline_async_batch_runs_on_exit() -> None:
    async with app.batch():
        job = await add.aenqueue(1)
        assert ran == []
    assert await job.aresult() == 1


def test_inline_job_fails_on_timeout() -> None:
    other = App("/slow")

    @other.job(timeout="10ms", attempts=1)
    async def wait() -> None:
        await asyncio.Event().wait()

    @other.job(timeout="10ms", attempts=1)
    def turn() -> None:
        while True:
            pass

    for job in (wait, turn):
        with other.inline(), pytest.raises(WorkTimeoutError, match=r"timed out after 0\.01 s"):
            job.enqueue()


def test_inline_refuses_jobs_of_other_apps() -> None:
    show = App("/films", "raftq://127.0.0.1:1", timeout=0).job(name="show")(lambda: None)
    with pytest.raises(raftq.MisuseError, match="/films would use real nodes"):
        show.enqueue()
    with app.batch(), pytest.raises(raftq.MisuseError):
        show.enqueue()


def test_inline_job_can_read_result_of_finished_keyed_job() -> None:
    other = App("/reports")

    @other.job(keep="1h")
    def report() -> int:
        return add.options(key="sum").enqueue(2).result()

    add.options(key="sum").enqueue(1)
    with other.inline():
        assert report.enqueue().result() == 1


def test_inline_runs_all_dependents_across_pages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(raftq.AsyncClient, "page", partialmethod(raftq.AsyncClient.page, limit=1))
    approval = approve.enqueue(7)
    for number in range(3):
        forget.options(after=[approval]).enqueue(number)
    approval.finish(1)
    assert set(ran) == {0, 1, 2}


def test_inline_raises_nothing_if_a_retry_succeeds() -> None:
    other = App("/flaky")

    @other.job(keep="1h", backoff="1h")
    def call() -> int:
        if current_job().attempt < 2:
            raise ConnectionError
        return current_job().attempt

    with other.inline():
        assert call.enqueue().result() == 2


def test_inline_raises_and_keeps_the_backoff_of_a_job_with_unlimited_attempts() -> None:
    other = App("/flaky")
    call = other.job(name="call", attempts=0, backoff="1h")(lambda: 1 // 0)
    with other.inline():
        with pytest.raises(ZeroDivisionError):
            call.options(key="a").enqueue()
        assert call.job("a").status().state == "retrying"


@pytest.mark.parametrize("error", [raftq.StopWorker, raftq.FatalWorkerError, KeyboardInterrupt])
def test_inline_raises_an_error_that_stops_a_worker(error: type[BaseException]) -> None:
    other = App("/stops")

    @other.job
    def stop() -> None:
        raise error

    with other.inline(), pytest.raises(error):
        stop.enqueue()


def test_inline_runs_def_jobs_in_the_callers_thread_in_order_and_ignores_limits() -> None:
    other = App("/threads")

    @other.job(rate="1/h")
    def record(number: int) -> None:
        ran.append((number, threading.current_thread()))

    with other.inline(), other.batch():
        for number in range(10):
            record.options(delay="1h").enqueue(number)
    assert ran == [(number, threading.current_thread()) for number in range(10)]


def test_inline_keeps_the_delay_of_a_job_that_enqueues_itself() -> None:
    other = App("/polls")

    @other.job
    def poll() -> None:
        ran.append("poll")
        poll.options(key="a", delay="1m").enqueue()

    with other.inline():
        poll.options(key="a").enqueue()
        assert poll.job("a").status().state == "scheduled"
    assert ran == ["poll"]


@pytest.mark.asyncio
async def test_inline_runs_the_jobs_of_concurrent_enqueues() -> None:
    async def total(number: int) -> int:
        return await (await add.aenqueue(number, 1)).aresult()

    assert await asyncio.gather(*map(total, range(5))) == [1, 2, 3, 4, 5]
