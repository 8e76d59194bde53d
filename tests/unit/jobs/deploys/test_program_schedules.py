"""Schedules that a program creates, replaces, pauses and deletes by key."""

import asyncio
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from tests.support.client.schedules import set_schedule

import raftq
from raftq.testing import InMemoryApp

NOW = datetime(2030, 1, 1, tzinfo=UTC)
app = raftq.App("/shop")
runs: list[object] = []


@app.job(order="priority")
async def report(shop: str, since: datetime | None = None) -> None:
    runs.append(since.tzinfo if since else shop)


@app.workflow
async def audit(flow: raftq.AsyncFlow, shop: str) -> None:
    await flow.child(report, shop)


@app.batch_job(size=1)
async def write(shops: list[str]) -> None:
    runs.extend(shops)


@app.job(attempts=0)
async def sync(url: str) -> None:
    runs.append(url)
    if url != "good":
        raise raftq.Snooze("1d") if url == "snoozed" else OSError(url)


@pytest.fixture
def jobs():
    runs.clear()
    with InMemoryApp(app, now=NOW) as jobs:
        yield jobs


@pytest.mark.parametrize("function", [report, audit, write])
def test_schedule_runs_until_unschedule(jobs, function):
    for shop in ("a", "b", "a"):
        function.options(key=shop, group=shop).schedule(
            raftq.Schedule("0 3 * * *", timezone="Asia/Tokyo"), shop
        )
    jobs.advance("17h")
    assert runs == []
    jobs.advance("2h")
    assert [function.unschedule("a"), function.unschedule("a")] == [True, False]
    jobs.advance("1d")
    assert sorted(map(str, runs)) == ["a", "b", "b"]


def test_aschedule_passes_options_and_time_zones_to_due_and_triggered_runs(jobs):
    zone = ZoneInfo("Europe/Berlin")
    acme = report.options(key="k", group="acme", priority=7, keep="1d", history=False)
    assert asyncio.run(acme.aschedule("1h", "acme", NOW.astimezone(zone))) == NOW + timedelta(
        hours=1
    )
    app.client.schedules.trigger(report.queue, "k")
    jobs.advance("1h")
    ended = [(it.group, it.priority, it.headers) for it in app.client.jobs.list("/shop").tasks]
    assert ended == [("acme", 7, {"raftq-history": "off"})] * 2
    assert runs == [zone, zone]
    assert asyncio.run(acme.aunschedule("k"))


def test_schedule_writes_nothing_if_unchanged(jobs):
    report.options(key="k").schedule("1h", "ü")
    jobs.advance("90m")
    before = app.client.tasks("/shop/raftq-schedules")
    report.options(key="k").schedule("1h", "ü")
    assert app.client.tasks("/shop/raftq-schedules") == before


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("old", ["failing", "snoozed", "incompatible", "waiting", "deleted"])
def test_schedule_runs_new_arguments_at_the_next_time(jobs, old, overlap):
    acme, times = sync.options(key="acme"), raftq.Schedule("15m", overlap=overlap)
    acme.schedule(times, old)
    if old == "incompatible":
        set_schedule(app.client, sync.queue, "15m", "acme", overlap=overlap)
    app.client.configure(sync.queue, paused=old == "waiting")
    jobs.advance("16m")
    if old == "deleted":
        sync.unschedule("acme")
    acme.schedule(times, "good")
    jobs.advance("14m")
    app.client.configure(sync.queue, paused=False)
    jobs.advance()
    assert runs.count("good") == 1
    # With overlap, the runs of a deleted schedule are no concern of the new one.
    assert len(app.client.tasks(sync.queue)) == (old == "deleted" and overlap)


@pytest.mark.parametrize(("overlap", "count"), [(True, 2), (False, 1)])
def test_schedule_with_new_arguments_cancels_no_running_job(jobs, overlap, count):
    acme, times = sync.options(key="acme"), raftq.Schedule("15m", overlap=overlap)
    acme.schedule(times, "old")
    jobs.queue.clock.jump(900_000)
    (running,) = app.client.claim(sync.queue, lease="1h")
    acme.schedule(times, "good")
    jobs.queue.clock.jump(900_000)
    assert len(app.client.tasks(sync.queue)) == count
    assert app.client.task(running.id).state == "running"


def test_trigger_schedule_replaces_a_failing_run_with_old_arguments(jobs):
    acme, times = sync.options(key="acme"), raftq.Schedule("1d", overlap=False)
    acme.schedule(times, "snoozed")
    old = sync.job(id=app.client.schedules.trigger(sync.queue, "acme"))
    jobs.advance()
    acme.schedule(times, "good")
    app.client.schedules.trigger(sync.queue, "acme")
    jobs.advance()
    assert (runs, old.status().state) == (["snoozed", "good"], "cancelled")


def test_schedule_without_further_runs_ends_the_old_one(jobs):
    acme = report.options(key="acme")
    acme.schedule("@monthly", "a")
    for _ in range(2):  # the call is safe to repeat
        assert acme.schedule(raftq.Schedule("@monthly", end=NOW + timedelta(days=30)), "a") is None
    jobs.advance("70d")
    assert (runs, app.client.schedules.list()) == ([], [])


def test_pause_schedule_skips_runs_until_resume_schedule(jobs):
    for shop in "ab":
        report.options(key=shop, group=shop).schedule("1h", shop)
    app.client.schedules.pause(report.queue, "a")
    assert report.options(key="a", group="a").schedule("30m", "a") is None
    jobs.advance("2h")
    assert (runs, app.client.schedules.get(report.queue, "a").next_times) == (["b", "b"], [])
    app.client.schedules.resume(report.queue, "a")
    app.client.schedules.pause(report.queue, "b")
    jobs.advance("1h")
    assert runs[2:] == ["a", "a"]


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize("verb", ["pause", "resume", "trigger"])
def test_schedule_methods_refuse_another_group_and_an_unknown_key(verb):
    report.options(key="k", group="a").schedule("1h", "a")
    with pytest.raises(raftq.InvalidRequest, match="group"):
        getattr(app.client.schedules, verb)(report.queue, "k", group="b")
    with pytest.raises(raftq.NotFound, match="has no schedule with the key 'other'"):
        getattr(app.client.schedules, verb)(report.queue, "other")


def test_schedule_and_search_history_find_the_runs_of_one_schedule(jobs):
    for key in ("a", "A", "ab"):
        report.options(key=key).schedule("1h", key)
    report.enqueue("a")
    jobs.advance("2h")
    (newest, _) = records = app.client.history.search(report.queue, schedule="a").records
    rerun = app.client.jobs.rerun(newest.id)
    schedule = app.client.schedules.get(report.queue, "a")
    hours = [round(NOW.timestamp() + 3_600 * it) * 1_000 for it in range(8)]
    assert [(it.schedule, it.scheduled_at) for it in records] == [("a", hours[2]), ("a", hours[1])]
    assert (schedule.arguments, schedule.next_times) == ({"shop": "a"}, hours[3:])
    assert [(it.id, it.scheduled_at) for it in schedule.runs] == [(rerun, hours[2])]
    assert app.client.history.search(schedule="").records == []


def test_schedule_is_left_alone_by_deploys(jobs):
    report.options(key=report.queue).schedule("@weekly", "a")  # the key of a schedule in the code
    for _ in range(3):  # each call starts a worker
        jobs.advance("7d")
    assert runs == ["a"] * 3


def test_schedule_refuses_the_key_of_another_group(jobs):
    report.options(key="k", group="a").schedule("1h", "a")
    for group, advice in (("b", "put the group into the key"), (None, "name it")):
        with pytest.raises(raftq.InvalidRequest, match=f"has another group: {advice}"):
            report.options(key="k", group=group).schedule("1h", "b")
    with pytest.raises(raftq.InvalidRequest, match="has another group"):
        report.options(group="b").unschedule("k")
    jobs.advance("1h")
    assert runs == ["a"]


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize(
    ("options", "arguments", "error", "why"),
    [
        ({}, ("1h", "a"), TypeError, "needs options"),
        ({"key": "k", "delay": 1}, ("1h", "a"), TypeError, "delay= has no effect"),
        ({"key": "k"}, ("1h",), TypeError, "shop"),
        ({"key": "k"}, ("1h", 5), TypeError, "shop"),
        ({"key": "k"}, ("1h", "a" * 20_000), raftq.TooLarge, "arguments"),
        ({"key": "k"}, (raftq.Schedule("1h", jitter="8d"), "a"), raftq.InvalidRequest, "jitter"),
    ],
)
def test_schedule_refuses_mistakes(options, arguments, error, why):
    with pytest.raises(error, match=why):
        report.options(**options).schedule(*arguments)
