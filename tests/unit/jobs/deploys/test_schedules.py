"""Schedules: daylight saving time, and one job per run despite worker failures."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from tests.support.client.raftq_command import Opened, invoke
from tests.support.client.workers import serving

import raftq
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue
from raftq.testing.clock import settle
from raftq.wire.schedules import Schedule

HOUR_MS = 3_600_000
MINUTE_MS = 60_000


class Hourly:
    """An app with one function that runs each hour, and workers that come and go."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.queue = MemoryQueue(clock=self.clock)
        self.runs: list[int] = []

    def app(self, schedule: str | Schedule = "0 * * * *", **options: Any) -> raftq.App:
        app = raftq.App("/shop", self.queue.client())

        @app.job(schedule=schedule, **options)
        async def report(number: int = 0) -> None:
            self.runs.append(number or self.clock.time_ms() // HOUR_MS)

        return app

    def other_app(self) -> raftq.App:
        """Return the same app without the function, as a later version has it, or another worker."""
        app = raftq.App("/shop", self.queue.client())

        @app.job
        async def mail() -> None: ...

        return app

    def ms_until_midnight(self) -> int:
        return 24 * HOUR_MS - self.clock.time_ms() % (24 * HOUR_MS)

    async def work(self, hours: int, *apps: raftq.App, minutes: int = 0) -> None:
        async with self.queue.async_client() as client:
            workers = [app.worker(client=client) for app in apps]
            running = [asyncio.create_task(worker.serve()) for worker in workers]
            await settle()
            for step_ms in [MINUTE_MS] * minutes + [HOUR_MS] * hours:
                self.clock.jump(step_ms)
                await settle()
            for worker in workers:
                worker.stop()
            await asyncio.gather(*running)


@pytest.mark.asyncio
async def test_schedule_fires_once_regardless_of_worker_count() -> None:
    hourly = Hourly()
    first = hourly.clock.time_ms() // HOUR_MS + 1
    await hourly.work(3, *[hourly.app() for _ in range(3)])
    assert hourly.runs == [first, first + 1, first + 2]


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_job_with_key_schedule_does_not_collide_with_schedule() -> None:
    hourly = Hourly()
    report: Any = hourly.app().functions["/shop/report"]
    await report.options(key="schedule", delay="1d").aenqueue()
    await hourly.work(1, hourly.app())
    assert len(hourly.runs) == 1


@pytest.mark.asyncio
async def test_schedule_coalesces_missed_runs() -> None:
    hourly = Hourly()
    await hourly.work(0, hourly.app())
    hourly.clock.jump(5 * HOUR_MS)
    await hourly.work(0, hourly.app())
    assert len(hourly.runs) == 1
    await hourly.work(1, hourly.app())
    assert len(hourly.runs) == 2


@pytest.mark.asyncio
async def test_schedule_follows_code_changes() -> None:
    hourly = Hourly()
    await hourly.work(0, hourly.app())
    await hourly.work(0, hourly.app("30m"))
    async with hourly.queue.async_client() as client:
        assert [it.schedule for it in await client.schedules.list()] == ["30m"]
        await hourly.work(0, hourly.app(""), minutes=10)
        assert await client.schedules.list() == []
        assert hourly.runs == []


def test_next_times_fires_once_per_day_across_dst() -> None:
    found = Schedule("30 2 * * *", "Europe/Berlin").next_times(
        datetime(2026, 1, 1, tzinfo=UTC), 365
    )
    assert len({time.date() for time in found}) == 365


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_schedule_without_overlap_skips_run_while_previous_is_active() -> None:
    hourly = Hourly()
    app = hourly.app(Schedule("1h", overlap=False), external=True)  # nobody finishes its jobs
    await hourly.work(3, app)
    with hourly.queue.client() as client:
        (job,) = client.tasks("/shop/report")
        client.delete(job)
        await hourly.work(1, app)
        assert len(client.tasks("/shop/report")) == 1


@pytest.mark.asyncio
async def test_schedule_skips_late_run_with_expires() -> None:
    hourly = Hourly()
    await hourly.work(0, hourly.app("@daily", expires="1h"))
    hourly.clock.jump(36 * HOUR_MS)
    await hourly.work(0, hourly.app("@daily", expires="1h"))
    assert hourly.runs == []
    hourly.clock.jump(hourly.ms_until_midnight())
    await hourly.work(0, hourly.app("@daily", expires="1h"))
    assert len(hourly.runs) == 1


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_orphaned_schedule_is_deleted_after_a_week() -> None:
    hourly = Hourly()
    await hourly.work(0, hourly.app("@daily"))
    with hourly.queue.client() as client:
        for _ in range(8):
            hourly.clock.jump(24 * HOUR_MS)
            await hourly.work(0, hourly.other_app())
            assert len(client.tasks("/shop/report")) == 1  # they do not pile up
        assert len(client.schedules.list()) == 1
        hourly.clock.jump(24 * HOUR_MS)
        assert [it.name for it in client.queues()] == ["/shop/report"]  # an outage looks the same


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_paused_schedule_stays_paused_when_end_is_extended() -> None:
    hourly = Hourly()
    now = datetime.fromtimestamp(hourly.clock.time_ms() / 1_000, UTC)
    until = [hourly.app(Schedule("1h", end=now + timedelta(hours=hours))) for hours in (2, 50)]
    await hourly.work(0, until[0])
    opened = Opened(hourly.queue)
    assert invoke(opened, "schedules", "pause", "/shop/report").code == 0
    await hourly.work(4, until[0])
    await hourly.work(4, until[1])
    assert hourly.runs == []
    assert invoke(opened, "schedules", "resume", "/shop/report").code == 0
    await hourly.work(1, until[1])
    assert len(hourly.runs) == 1


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_declared_schedule_is_never_deleted() -> None:
    hourly = Hourly()
    for _ in range(10):
        await hourly.work(0, hourly.app("@daily"))
        hourly.clock.jump(24 * HOUR_MS)
    with hourly.queue.client() as client:
        assert client.schedules.get("/shop/report").created == ManualClock().time_ms()


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_paused_schedule_outlasts_its_code() -> None:
    hourly = Hourly()
    await hourly.work(0, hourly.app("@daily"))
    with hourly.queue.client() as client:
        client.schedules.pause("/shop/report")
        await hourly.work(0, hourly.app(""), minutes=10)
        hourly.clock.jump(30 * 24 * HOUR_MS)
        await hourly.work(25, hourly.app("@daily"))
    assert hourly.runs == []


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_schedule_runs_while_a_long_job_takes_the_only_slot() -> None:
    hourly, is_over = Hourly(), asyncio.Event()
    app = hourly.app(external=True)

    @app.job
    async def slow() -> None:
        await is_over.wait()

    await slow.aenqueue()
    async with (
        hourly.queue.async_client() as client,
        serving(app.worker(client=client, lease="1d")),
    ):
        hourly.clock.jump(HOUR_MS)
        await settle()
        runs = await client.tasks("/shop/report")
        is_over.set()
    assert len(runs) == 1


def test_app_with_only_external_functions_has_its_schedules_run() -> None:
    app = raftq.App("/shop")
    review = app.job(name="review", external=True, schedule="1h")(lambda: None)
    with InMemoryApp(app) as jobs:
        review.options(delay="1m").enqueue()
        jobs.advance("3h")
        assert len(app.client.schedules.get(review.queue).runs) == 1


def test_schedule_rejects_function_with_required_arguments() -> None:
    with pytest.raises(TypeError, match=r"'to'; .* A schedule passes no arguments .* mail.options"):

        @raftq.App("/shop").job(schedule="1h")
        def mail(to: str) -> None: ...


def test_job_decorator_rejects_timezone_with_schedule_object() -> None:
    with pytest.raises(ValueError, match="time zone"):
        Hourly().app(Schedule("@daily"), timezone="Europe/Berlin")


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.slow
def test_scheduled_run_in_backoff_neither_blocks_nor_duplicates_next(
    overlap: bool,
) -> None:
    app, succeeded = raftq.App("/feeds"), list[datetime]()
    back = datetime(2030, 1, 1, 5, tzinfo=UTC)

    @app.job(schedule=Schedule("10m", overlap=overlap))
    def fetch() -> None:
        now = datetime.fromtimestamp(jobs.queue.clock.time_ms() / 1_000, UTC)
        if now < back:
            raise ConnectionError("the other side is down")
        succeeded.append(now)

    with InMemoryApp(app, now=back - timedelta(hours=5)) as jobs:
        jobs.advance("7h")
    assert succeeded[0] - back < timedelta(minutes=10)
    assert len(succeeded) == 13  # one each ten minutes


@pytest.mark.asyncio
async def test_schedule_catches_up_missed_run_after_option_change() -> None:
    hourly = Hourly()
    await hourly.work(0, hourly.app())
    hourly.clock.jump(HOUR_MS)
    await hourly.work(0, hourly.app(expires="1d"))
    assert len(hourly.runs) == 1


@pytest.mark.asyncio
async def test_schedule_with_expires_runs_the_latest_missed_time_if_it_is_recent() -> None:
    hourly = Hourly()
    await hourly.work(0, hourly.app("@daily", expires="1h"))
    hourly.clock.jump(hourly.ms_until_midnight() + 24 * HOUR_MS + 5 * MINUTE_MS)
    await hourly.work(0, hourly.app("@daily", expires="1h"))
    assert len(hourly.runs) == 1


@pytest.mark.asyncio
@pytest.mark.parametrize(("before", "after"), [(0, "10h"), ("10h", 0)])
async def test_changed_jitter_neither_repeats_nor_skips_a_run(before: Any, after: Any) -> None:
    hourly = Hourly()
    hourly.clock.jump(hourly.ms_until_midnight() - MINUTE_MS)
    await hourly.work(0, hourly.app(Schedule("@daily", jitter=before)), minutes=2)
    await hourly.work(11, hourly.app(Schedule("@daily", jitter=after)))
    assert len(hourly.runs) == 1


@pytest.mark.parametrize("reason", ["pause", "snooze", "rate"])
def test_schedule_adds_no_run_while_last_one_waits(reason: str) -> None:
    app = raftq.App("/shop")

    @app.job(schedule="1m", rate="1/h" if reason == "rate" else None)
    async def digest() -> None:
        if reason == "snooze":
            raise raftq.Snooze("47s")

    with InMemoryApp(app) as jobs:
        app.client.configure(digest.queue, paused=reason == "pause")
        jobs.advance("7m")
        assert len(list(app.jobs())) == 1


@pytest.mark.parametrize(("overlap", "count"), [(True, 3), (False, 1)])
def test_schedule_counts_suspended_workflow_as_running(overlap: bool, count: int) -> None:
    app = raftq.App("/shop")

    @app.workflow(schedule=Schedule("1m", overlap=overlap))
    async def review(flow: raftq.AsyncFlow) -> None:
        await flow.receive("approved")

    with InMemoryApp(app) as jobs:
        jobs.advance("3m")
        assert len(list(app.jobs())) == count
