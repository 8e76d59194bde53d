"""``InMemoryApp``: running jobs on a manual clock."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import raftq
from raftq import App, AsyncClient, JobFailed, Unavailable
from raftq.jobs.definition import app_state
from raftq.testing import InMemoryApp, MemoryQueue, jobs

pytest_plugins = ["raftq.testing.pytest_plugin"]

app = App("/shop")
ran: list[object] = []


@app.job(attempts=3, keep="1d")
def fail(number: int) -> None:
    ran.append(number)
    raise ValueError(number)


@app.job(schedule="6h")
def tidy() -> None:
    follow.enqueue()


@app.job
async def follow() -> None:
    ran.append("tidy")


@app.job(external=True, keep="1h")
def approve() -> bool: ...  # type: ignore[empty-body]


@pytest.fixture(autouse=True)
def nothing_ran() -> None:
    ran.clear()


def test_advance_runs_retries_and_schedules(raftq_jobs):
    jobs = raftq_jobs(app)
    approve.enqueue()
    job = fail.enqueue(7)
    jobs.advance()
    assert ran == [7]
    jobs.advance("1d")
    assert (ran.count(7), ran.count("tidy")) == (3, 4)
    with pytest.raises(JobFailed, match="ValueError: 7"):
        job.result()


def test_result_times_out_while_clock_is_stopped(monkeypatch):
    monkeypatch.setattr(InMemoryApp, "_idle_wait_s", 0.01)
    with InMemoryApp(app), pytest.raises(TimeoutError, match="has not finished yet"):
        fail.enqueue(7).result()


def test_result_survives_outage_and_reports_last_error(raftq_jobs, monkeypatch):
    events, read = [Unavailable("no leader"), TimeoutError()], AsyncClient.task

    async def read_or_fail(self, id_, *, newer_than=-1, **options):
        if newer_than >= 0:
            raise events.pop(0)
        return await read(self, id_, newer_than=newer_than, **options)

    tested = raftq_jobs(app)
    job = fail.enqueue(7)
    tested.advance()
    monkeypatch.setattr(AsyncClient, "task", read_or_fail)
    with pytest.raises(TimeoutError, match=r"the next is in .*; last error: ValueError: 7$"):
        job.result(timeout="1h")
    assert events == []


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_aadvance_works_in_event_loop():
    before = app.client
    with InMemoryApp(app) as jobs:
        await jobs.aadvance("6h")
        assert ran == ["tidy"]
    assert app.client is before


def test_advance_runs_job_at_its_calendar_time(raftq_jobs):
    other = App("/calendar")
    remind = other.job(name="remind")(lambda: ran.append("remind"))
    tested = raftq_jobs(other)
    remind.options(at=datetime.now(UTC) + timedelta(hours=1)).enqueue()
    tested.advance("59m")
    assert ran == []
    tested.advance("2m")
    assert ran == ["remind"]


def test_in_memory_app_accepts_start_time(raftq_jobs):
    other = App("/other")

    @other.job(schedule="0 3 * * *")
    def report() -> None:
        ran.append("report")

    tested = raftq_jobs(other, now=datetime(2030, 1, 1, 2, 59, tzinfo=UTC))
    tested.advance("59s")
    assert ran == []
    tested.advance("1s")
    assert ran == ["report"]


@pytest.mark.parametrize("limit", ["rate", "rate_per_group"])
def test_advance_starts_rate_limited_jobs(limit):
    other = App("/rated")

    @other.job(**{limit: "2/s"})
    def call(number: int) -> None:
        ran.append(number)

    with InMemoryApp(other) as tested:
        for number in range(6):
            call.options(group="acme").enqueue(number)
        tested.advance()
        assert len(ran) == 2
        tested.advance("1s")
        assert len(ran) == 4


@pytest.mark.asyncio
async def test_advance_in_event_loop_points_to_aadvance():
    with (
        InMemoryApp(App("/other")) as tested,
        pytest.raises(raftq.MisuseError, match="await aadvance"),
    ):
        tested.advance()


@pytest.mark.usefixtures("waiting_threads")
@pytest.mark.slow
def test_advance_times_out_on_job_that_never_ends(monkeypatch):
    monkeypatch.setattr(jobs, "JOBS_TIMEOUT_S", 0.05)
    other, go_on = App("/other"), threading.Event()

    @other.job
    def wait() -> None:
        go_on.wait()

    with InMemoryApp(other) as tested:
        wait.enqueue()
        with pytest.raises(TimeoutError, match="jobs of /other/wait have not ended"):
            tested.advance()
        go_on.set()


def test_advance_timeout_names_queue_of_job_held_elsewhere(monkeypatch):
    monkeypatch.setattr(jobs, "JOBS_TIMEOUT_S", 0.0)
    other = App("/other")
    held = other.job(name="held")(lambda: None)
    with InMemoryApp(other) as tested:
        held.enqueue()
        other.client.claim(held.queue)
        with pytest.raises(TimeoutError, match="jobs of /other/held have not ended"):
            tested.advance()


def test_in_memory_app_runs_jobs_across_apps(raftq_jobs):
    pictures, pages = App("/pictures"), App("/pages")

    @pictures.job(keep="1h")
    def shrink(name: str) -> str:
        return f"small {name}"

    @pages.job(keep="1h")
    def publish(picture: raftq.Job[str]) -> str:
        return picture.result()

    jobs = raftq_jobs(pages, pictures)
    page = publish.enqueue(shrink.enqueue("cat"))
    jobs.advance()
    assert page.result() == "small cat"


def test_in_memory_app_shares_loop_and_resources_until_exit():
    other, loops, opened = App("/loops"), set(), []

    @other.resource
    async def connection():
        opened.append("open")
        yield
        opened.append("closed")

    @other.job
    async def use() -> None:
        await connection()
        loops.add(asyncio.get_running_loop())

    with InMemoryApp(other) as tested:
        for _ in range(3):
            use.enqueue()
            tested.advance("1s")
        assert (len(loops), opened) == (1, ["open"])
    assert opened == ["open", "closed"]


def test_in_memory_app_can_be_entered_again(raftq_jobs):
    tested = InMemoryApp(app)
    for _ in range(2):
        with tested:
            follow.enqueue()
            tested.advance()
    assert ran == ["tidy", "tidy"]


def test_in_memory_app_keeps_result_for_retention_time(raftq_jobs):
    tested = raftq_jobs(app)
    job = approve.enqueue()
    job.finish(True)
    tested.advance("59m")
    assert job.result()
    tested.advance("2m")
    with pytest.raises(raftq.JobNotFound):
        job.result()


def test_in_memory_app_enforces_job_timeout():
    other = App("/slow")

    @other.job(timeout="10ms", attempts=1)
    async def wait() -> None:
        await asyncio.Event().wait()

    @other.job(timeout="10ms", attempts=1)
    def turn() -> None:
        while True:
            pass

    with InMemoryApp(other) as tested:
        slow = [wait.enqueue(), turn.enqueue()]
        tested.advance()
        assert [job.status().state for job in slow] == ["failed", "failed"]


@pytest.mark.parametrize(
    ("result", "why"), [("x" * 2**20, "max_value_bytes"), ([float("inf")], "JSON")]
)
@pytest.mark.usefixtures("low_value_limit")
def test_middleware_sees_failure_for_oversized_result(result, why):
    other, heard = App("/large"), []

    @other.middleware
    def hear(job):
        try:
            yield
        except Exception as error:
            heard.append((job.name, job.is_final(error), why in str(error)))
            raise

    other.job(name="def", keep="1h")(lambda: result)

    @other.job(name="async", keep="1h")
    async def give() -> object:
        return result

    with InMemoryApp(other) as tested:
        for function in other.functions.values():
            job = function.enqueue()
            tested.advance()
            assert job.status().state == "failed"
        with other.inline(), pytest.raises(raftq.Reject):
            give.enqueue()
    assert heard == [("def", True, True), ("async", True, True), ("async", True, True)]


def test_advance_with_invalid_duration_keeps_result_timeout():
    with InMemoryApp(app) as in_memory:
        with pytest.raises(ValueError, match="nonsense"):
            in_memory.advance("nonsense")
        assert app_state(app).in_memory.max_wait_s == jobs.IDLE_TIMEOUT_S


def test_in_memory_app_restores_absent_client():
    other = App("/films")
    with InMemoryApp(other) as tested:
        pass
    with tested.queue.client() as client:
        app_state(other).adopt_client(client)
        assert other.client is client


def starts_of(
    advances_s: list[int], delays_s: list[int], again_s: int = 0, **options: Any
) -> list[float]:
    """Return when jobs with these delays start. With ``again_s``, each is retried once, and a workflow adds another."""
    shop, starts = App("/shop"), []

    @shop.job(order="fifo", **options)
    async def sync() -> None:
        starts.append(memory.queue.clock.monotonic())
        if again_s and not raftq.current_job().attempt:
            raise raftq.RetryError("busy", delay=again_s)

    @shop.workflow
    async def later(flow: raftq.AsyncFlow) -> None:
        await flow.sleep(again_s + 0.5)
        await flow.child(sync.options(group="g"))

    with InMemoryApp(shop, now=datetime(2030, 1, 1, 0, 0, 0, 250_000, UTC)) as memory:
        for delay_s in delays_s:
            sync.options(delay=delay_s, group="g").enqueue()
        if again_s:
            later.enqueue()
        for seconds in advances_s:
            memory.advance(seconds)
    return starts


def test_advance_starts_jobs_of_slow_rate_on_time():
    assert starts_of([3_600], [0, 1, 2, 3], rate="1/m") == [0, 60, 120, 180]


@settings(max_examples=max(10, settings().max_examples // 10), phases=[Phase.generate])
@given(
    advances_s=st.lists(st.integers(0, 200), min_size=2, max_size=5),
    delays_s=st.lists(st.integers(0, 100), max_size=4),
    again_s=st.integers(0, 70),
    options=st.fixed_dictionaries(
        {},
        optional={
            "rate": st.sampled_from(["1/m", "7/m", "100/h", "3/s"]),
            "rate_per_group": st.sampled_from(["2/m", "7/m"]),
            "max_running": st.just(1),
            "expires": st.just("45100ms"),
            "schedule": st.just("101s"),
        },
    ),
)
def test_advance_in_one_step_equals_many_short_ones(advances_s, delays_s, again_s, options):
    in_one_step = starts_of([sum(advances_s)], delays_s, again_s, **options)
    assert in_one_step == starts_of(advances_s, delays_s, again_s, **options)


@pytest.fixture
def upload():
    app = raftq.App("/pictures")

    @app.job(external=True)
    def thumbnail(name: str) -> str:
        pytest.fail(f"the stub was called for {name}")

    @app.workflow
    async def upload(flow: raftq.AsyncFlow) -> str:
        try:
            return await flow.child(thumbnail, "cat")
        except OSError as error:
            return str(error)

    return upload


@pytest.mark.parametrize("effect", ["small.png", OSError("small.png")])
def test_advance_runs_the_mock_of_an_external_job_once(upload, effect) -> None:
    thumbnail = upload.app.functions["/pictures/thumbnail"]
    patch = mock.patch.object(thumbnail, "function", side_effect=[effect])
    with InMemoryApp(upload.app) as in_memory, patch as function:
        handle = upload.enqueue()
        in_memory.advance()
        assert handle.result(0) == "small.png"
    function.assert_called_once_with("cat")


def test_result_says_how_to_run_an_external_job_in_a_test(upload) -> None:
    with InMemoryApp(upload.app) as in_memory:
        handle = upload.enqueue()
        in_memory.advance()
        with pytest.raises(TimeoutError, match=r'mock.patch.object\(thumbnail, "function"'):
            handle.result(0)


class UsersInMemoryApp(InMemoryApp):
    """A subclass, such as an application's tests may have."""


@pytest.mark.parametrize("in_memory", [InMemoryApp, UsersInMemoryApp])
@pytest.mark.parametrize(
    ("schedule", "duration", "count"),
    [("0 3 * * *", "30d", 30), ("@weekly", "70d", 10), ("@monthly", "365d", 12)],
)
def test_advance_keeps_schedules_for_longer_than_a_week(in_memory, schedule, duration, count):
    shop = App("/shop")
    films = App("/films")
    shop.job(name="report", schedule=schedule)(lambda: ran.append("job"))
    films.workflow(name="report", schedule=schedule)(lambda flow: flow.step(note_workflow))
    with in_memory(shop, films, now=datetime(2030, 1, 1, tzinfo=UTC)) as jobs:
        jobs.advance(duration)
        assert (ran.count("job"), ran.count("workflow")) == (count, count)
        assert len(shop.client.schedules.list()) == 2  # the last monthly run is at the very end


def note_workflow() -> None:
    ran.append("workflow")


def test_advance_keeps_pauses_and_settings_of_the_test():
    shop = App("/shop")
    report = shop.job(name="report", schedule="@daily", rate="9/s")(lambda: ran.append("job"))
    with InMemoryApp(shop) as jobs:
        jobs.advance()
        shop.client.schedules.pause(report.queue)
        shop.client.groups.pause("/shop", "acme")
        shop.client.configure(report.queue, rate="1/m")
        settings = shop.client.settings()
        report.options(group="acme").enqueue()
        jobs.advance("30d")
        assert ran == []
        assert shop.client.settings() == settings


def test_in_memory_app_stores_nothing_on_entry():
    with InMemoryApp(app):
        assert app.client.queues() == []
        assert app.client.docs.list("/shop/raftq-functions") == []


def test_other_app_uses_its_nodes_only_outside_the_block():
    other = App("/films", "raftq://127.0.0.1:1")
    client = other.client
    with InMemoryApp(app), pytest.raises(raftq.MisuseError, match="pass it to InMemoryApp too"):
        other.job(name="show")(lambda: None).enqueue()
    assert other.client is client
    client.close()


@pytest.mark.parametrize("way", ["argument", "attribute", "worker"])
def test_other_app_keeps_the_client_that_the_test_has_given_it(way):
    with InMemoryApp(app), MemoryQueue().client() as own:
        other = App("/films", own if way == "argument" else None)
        show = other.job(name="show")(lambda: None)
        if way == "attribute":
            other.client = own
        if way == "worker":
            other.worker(client=own)
        show.enqueue()
        assert len(own.tasks(show.queue)) == 1
