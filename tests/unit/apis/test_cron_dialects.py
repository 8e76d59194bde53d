"""Cron expressions that come from other dialects.

Six fields begin with the seconds in cronsim. They end with the seconds in croniter ("About second repeats" in its
README), and with the year in nnCron (https://github.com/robfig/cron/issues/58). The cron(8) of Version 7 Unix already
separates fields by spaces or tabs, and ends its week with Sunday.
"""

import asyncio
import re
from datetime import UTC, datetime
from unittest import mock

import pytest
from cronsim import CronSim
from tests.support.client.raftq_command import Opened, invoke
from tests.support.client.schedules import set_schedule
from tests.support.in_process.services import ask
from tests.support.state_machine.moves import Cut

import raftq
from raftq.testing import ManualClock, MemoryQueue
from raftq.testing.clock import settle
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

AMBIGUOUS = "0 3 * * * *"
START = datetime(2030, 1, 1, tzinfo=UTC)


def accepting_all():
    """Make nodes accept ambiguous expressions, as version 0.1.0 does."""
    return mock.patch("raftq_cluster.apis.schedules.check_unambiguous")


def app_with(queue: MemoryQueue, schedule: str) -> raftq.App:
    app = raftq.App("/shop", queue.client())

    @app.job(schedule=schedule)
    async def report() -> None: ...

    return app


@pytest.mark.parametrize(
    "text", [AMBIGUOUS, "*/10 * * * * *", "30 0 9 * * 1", "5 0 9 1 2-6/2,7 *", "0\t3 * 2 3/4 *"]
)
def test_set_schedule_refuses_six_ambiguous_fields_and_names_both_meanings(text):
    with MemoryQueue().client() as client:
        with pytest.raises(raftq.InvalidRequest, match="is ambiguous") as refused:
            set_schedule(client, "/shop/report", text)
        assert client.schedules.list() == []
        minute_first, second_first = re.findall(r"write '(.+?)'", str(refused.value))
        for spelling in (minute_first, second_first):
            set_schedule(client, "/shop/report", spelling)
    assert minute_first.split() == text.split()[:5]
    meant, spelled = (raftq.Schedule(it).next_times(START, 50) for it in (text, second_first))
    assert spelled == meant


@pytest.mark.parametrize(
    "text", ["0 30 9 * * *", "0 0 0 * * *", "0 0 9 * * MON", "0 0 9 L * *", "0 0 9 * * 1#2"]
)
def test_set_schedule_accepts_six_fields_that_only_begin_with_seconds(text):
    with MemoryQueue().client() as client:
        set_schedule(client, "/shop/report", text)
        assert client.schedules.get("/shop/report").schedule == text


@pytest.mark.parametrize(
    ("text", "stored", "weekdays"),
    [
        ("0 3 * * MON-SUN", "0 3 * * MON-7", {1, 2, 3, 4, 5, 6, 7}),
        ("0 3 * * wed,sat-sun", "0 3 * * wed,sat-7", {3, 6, 7}),
        ("0 3 * * SUN-SUN", "0 3 * * SUN-SUN", {7}),
        ("0 3 * * 0-SUN", "0 3 * * 0-SUN", {7}),
        ("0\t3\t*\t*\t1", "0 3 * * 1", {1}),
    ],
)
def test_set_schedule_stores_tabs_and_ranges_to_sunday_as_cronsim_reads_them(
    text, stored, weekdays
):
    with MemoryQueue().client() as client:
        set_schedule(client, "/shop/report", text)
        assert client.schedules.get("/shop/report").schedule == stored
    assert raftq.Schedule(text).text == stored
    runs = CronSim(stored, START)
    assert {next(runs).isoweekday() for _ in range(7)} == weekdays


def test_schedules_add_refuses_ambiguous_expression_in_dry_run():
    ran = invoke(Opened(MemoryQueue()), "schedules", "add", "/a/b", AMBIGUOUS, "--dry-run")
    assert "write '0 3 * * JAN-DEC *'" in ran.err


@pytest.mark.asyncio
async def test_worker_does_not_start_with_new_ambiguous_expression():
    queue = MemoryQueue()
    async with queue.async_client() as client:
        with pytest.raises(raftq.InvalidRequest, match=r"/shop/report.* is ambiguous"):
            await asyncio.wait_for(app_with(queue, AMBIGUOUS).worker(client=client).serve(), 10)


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_worker_declares_stored_expression_again_and_warns_once_it_is_deleted(caplog):
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    with accepting_all(), queue.client() as client:
        set_schedule(client, "/shop/report", AMBIGUOUS)
    async with queue.async_client() as client:
        worker = app_with(queue, AMBIGUOUS).worker(client=client)
        running = asyncio.create_task(worker.serve())
        await settle()
        first, second, *_ = (await client.schedules.get("/shop/report")).next_times
        await client.schedules.delete("/shop/report")
        clock.jump(60_000)
        await settle()
        worker.stop()
        await running
    assert second - first == 3_600_000
    assert "is ambiguous" in caplog.text


@pytest.mark.asyncio
async def test_set_schedule_keeps_only_the_ambiguous_expression_that_was_imported():
    old, new = (MemoryBackend(ManualClock().time_ms) for _ in range(2))
    fields = {"queue": "/shop/report", "key": "k", "schedule": AMBIGUOUS}
    with accepting_all():
        due = (await ask(Service(old), "set_schedule", **fields)).due
    await new.import_state(Cut([list(it) async for it in old.export()]))
    node = Service(new)
    assert (await ask(node, "set_schedule", **fields, arguments={"a": 1})).due == due
    for changed in ({"key": "other"}, {"schedule": "0 4 * * * *"}):
        with pytest.raises(Refusal, match="is ambiguous"):
            await ask(node, "set_schedule", **fields | changed)
