"""Taskiq's own receiver over raftq, in memory: nothing is lost where Taskiq would lose it."""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from datetime import UTC, datetime, timedelta
from types import ModuleType
from typing import Annotated

import pytest
import pytest_asyncio
from taskiq import Context, ScheduledTask, TaskiqDepends, TaskiqMiddleware
from taskiq.api import run_receiver_task
from taskiq.depends.progress_tracker import TaskProgress
from taskiq.scheduler.scheduler import TaskiqScheduler
from tests.support.client.workers import WAIT_TIMEOUT_S, until

import raftq
from raftq.adapters.taskiq import (
    RaftqBroker,
    RaftqLabelScheduleSource,
    RaftqResultBackend,
    RaftqScheduleSource,
    connected,
    schedules,
)
from raftq.adapters.taskiq.ticks import Tick
from raftq.testing import ManualClock, MemoryQueue
from raftq.transport.backoff import Backoff
from raftq.wire.names import is_trusted_namespace
from raftq.worker import outages

pytestmark = pytest.mark.asyncio


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> MemoryQueue[ManualClock]:
    cluster = MemoryQueue(clock=ManualClock())
    monkeypatch.setattr(connected, "AsyncClient", lambda _url: cluster.async_client())
    return cluster


@pytest_asyncio.fixture
async def client(cluster: MemoryQueue) -> AsyncIterator[raftq.AsyncClient]:
    async with cluster.async_client() as client:
        yield client


def make_broker() -> RaftqBroker:
    made = RaftqBroker().with_result_backend(RaftqResultBackend())

    @made.task("double")
    async def double(number: int) -> int:
        return 2 * number

    return made


@asynccontextmanager
async def working(one: RaftqBroker) -> AsyncIterator[RaftqBroker]:
    """Run Taskiq's receiver."""
    await one.startup()
    receiver = asyncio.create_task(run_receiver_task(one))
    try:
        yield one
    finally:
        receiver.cancel()
        await asyncio.gather(receiver, return_exceptions=True)
        await one.shutdown()


async def seen(
    client: raftq.AsyncClient, queue: str, condition: Callable[[raftq.Task], bool]
) -> raftq.Task:
    """Wait until a task of a queue is like that."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            for task in await client.tasks(queue):
                if condition(task):
                    return task
            await asyncio.sleep(0)


async def test_broker_returns_result_and_stores_readable_task(client):
    async with working(make_broker()) as one:
        sent = await one.find_task("double").kiq(21)
        assert (await sent.wait_result(check_interval=0.01)).return_value == 42
        # The acknowledgement follows the result. ``wait_empty`` would sleep forever on the manual clock.
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while await client.tasks("/taskiq"):
                await asyncio.sleep(0)
        await one.find_task("double").kicker().with_labels(delay=60, priority=3).kiq(1)
        (later,) = await client.tasks("/taskiq")
        assert (later.value["task_name"], later.value["args"], later.priority) == ("double", [1], 3)
        assert later.at - later.created == 60_000


@pytest.mark.parametrize(
    "change", [{"labels_types": {"timeout": -1}, "labels": {"timeout": 1}}, {"args": 5}]
)
async def test_broker_dead_letters_unreadable_message(client, change):
    one = make_broker()
    async with working(one):
        message = {"task_id": "x", "task_name": "double", "labels": {}, "args": [1], "kwargs": {}}
        await client.put("/taskiq", message | change)
        aside = await seen(client, "/taskiq/err", lambda _task: True)
        assert aside.err.startswith("this is not a Taskiq message: ")
        task = await one.find_task("double").kiq(4)
        assert (await task.wait_result(timeout=WAIT_TIMEOUT_S)).return_value == 8


async def test_broker_leaves_unknown_task_to_other_workers(cluster, client):
    async with working(RaftqBroker()):
        sender = make_broker()
        await sender.startup()
        sent = await sender.find_task("double").kiq(21)
        await seen(client, "/taskiq", lambda task: task.claims == 1 and not task.claimant)
    cluster.clock.jump(5_000)
    async with working(sender):
        assert (await sent.wait_result(check_interval=0.01)).return_value == 42


async def test_broker_retries_failed_claim(cluster, monkeypatch):
    monkeypatch.setattr(outages, "RETRY_BACKOFF", Backoff(0, 0))
    one = make_broker()
    await one.startup()
    sent = await one.find_task("double").kiq(21)
    cluster.fail_next("claim", raftq.Unavailable("there is no leader"))
    async with aclosing(one.listen()) as messages:
        assert sent.task_id.encode() in (await anext(messages)).data
    await one.shutdown()


class FailsAfterTheRun(TaskiqMiddleware):
    """As the middleware of OpenTelemetry does after a retry by a schedule source."""

    def post_execute(self, message: object, result: object) -> None:
        """Fail, so that Taskiq says nothing of the task."""
        raise TypeError("None is no context")


async def test_broker_redelivers_then_dead_letters_unacknowledged_task(cluster, client):
    one = make_broker()
    one.add_middlewares(FailsAfterTheRun())
    async with working(one):
        await one.find_task("double").kiq(21)
        for attempt in range(1, 5):
            await seen(client, "/taskiq", lambda task, attempt=attempt: task.attempt == attempt)
            cluster.clock.jump(600_000)
        aside = await seen(client, "/taskiq/err", lambda _task: True)
    assert aside.err == "the run ended without an acknowledgement"


async def test_result_backend_retries_through_outage(cluster, caplog):
    one = make_broker()
    async with working(one):
        sent = await one.find_task("double").kiq(21)
        cluster.fail_next("modify", raftq.Unavailable("no leader"))
        await until(
            lambda: "retrying the result of" in caplog.text and ": no leader" in caplog.text
        )
        cluster.clock.jump(10_000)
        assert (await sent.wait_result(check_interval=0.01)).return_value == 42


@pytest.mark.parametrize("value", [object(), "x" * 2_000_000], ids=["no JSON", "too large"])
@pytest.mark.usefixtures("low_value_limit")
async def test_result_backend_reports_unstorable_result_as_error(client, value):
    one = make_broker()

    @one.task("odd")
    async def odd() -> object:
        return value

    async with working(one):
        result = await (await odd.kiq()).wait_result(check_interval=0.01, timeout=WAIT_TIMEOUT_S)
    with pytest.raises(ValueError, match="the task has run, but its result cannot be stored"):
        result.raise_for_error()


async def test_result_backend_round_trips_errors(client):
    one = make_broker()

    @one.task("fail")
    async def fail() -> None:
        raise LookupError("there is none")

    async with working(one):
        result = await (await fail.kiq()).wait_result(check_interval=0.01)
        with pytest.raises(LookupError, match="there is none"):
            result.raise_for_error()


async def test_result_backend_never_imports_module_of_exception(client, tmp_path, monkeypatch):
    (tmp_path / "unregistered.py").write_text("class Error(Exception): ...")
    monkeypatch.syspath_prepend(tmp_path)
    error = {"exc_module": "unregistered", "exc_type": "Error", "exc_message": ["x"]}
    value = {"is_err": True, "return_value": None, "execution_time": 0, "error": error}
    async with working(make_broker()) as one:
        await one.result_backend._docs.write(client, "t", lambda _old: value)
        assert (await one.result_backend.get_result("t")).error.args == ("x",)
    assert "unregistered" not in sys.modules


async def test_result_backend_reads_no_attribute_that_result_names(client, monkeypatch):
    module, asked = ModuleType("lazy"), []
    module.__getattr__ = lambda name: asked.append(name) or LookupError
    monkeypatch.setitem(sys.modules, "lazy", module)
    cause = {"exc_module": "lazy", "exc_type": "Error", "exc_message": ["x"]}
    error = {"exc_module": "builtins", "exc_type": "OSError", "exc_message": [], "exc_cause": cause}
    value = {"is_err": True, "return_value": None, "execution_time": 0, "error": error}
    async with working(make_broker()) as one:
        await one.result_backend._docs.write(client, "t", lambda _old: value)
        rebuilt = (await one.result_backend.get_result("t")).error
    assert (type(rebuilt), rebuilt.__cause__.args) == (OSError, ("x",))
    assert "Error" not in asked


async def test_schedule_source_sends_one_task_per_tick(cluster, client, monkeypatch):
    now = datetime(2030, 1, 1, 12, 0, 5, tzinfo=UTC)
    clock_s = [now.timestamp()]
    monkeypatch.setattr(schedules.time, "time", lambda: clock_s[0])
    brokers = [make_broker(), make_broker()]
    sources = [RaftqScheduleSource(), RaftqScheduleSource()]
    for part in (*brokers, *sources):
        await part.startup()
    hourly = {"task_name": "double", "args": [1], "kwargs": {}}
    for schedule in (
        ScheduledTask(**hourly, labels={"n": 7, "b": b"x"}, cron="* * * * *", schedule_id="cron"),
        ScheduledTask(**hourly, labels={}, interval=timedelta(seconds=10), schedule_id="interval"),
        ScheduledTask(**hourly, labels={}, time=now, schedule_id="once"),
    ):
        await sources[0].add_schedule(schedule)
    known = await sources[1].get_schedules()
    assert known[0].labels == {"n": 7, "b": b"x"}

    async def send_all() -> list[str]:
        for one, source in zip(brokers, sources, strict=True):
            for schedule in known:
                await TaskiqScheduler(one, [source]).on_ready(source, schedule)
        sent = await client.tasks("/taskiq")
        await client.delete(*sent)
        return sorted(task.value["labels"]["schedule_id"] for task in sent)

    assert await send_all() == ["cron", "interval", "once"]
    clock_s[0] += 10
    assert await send_all() == ["interval"]
    clock_s[0] += 50
    assert await send_all() == ["cron", "interval"]
    assert [schedule.schedule_id for schedule in await sources[0].get_schedules()] == [
        "cron",
        "interval",
    ]
    for part in (*brokers, *sources):
        await part.shutdown()


async def test_label_schedule_sends_one_task_per_tick(client, monkeypatch):
    clock_s = [datetime(2030, 1, 1, 12, 0, 5, tzinfo=UTC).timestamp()]
    monkeypatch.setattr(schedules.time, "time", lambda: clock_s[0])

    async def send_all() -> int:
        """Run a scheduler that starts now, as after a restart."""
        one = make_broker()

        @one.task("report", schedule=[{"cron": "* * * * *"}, {"cron": "* * * * *", "args": [2]}])
        async def report(month: int = 1) -> None: ...

        source = RaftqLabelScheduleSource(one)
        await one.startup()
        await source.startup()
        for schedule in await source.get_schedules():
            await TaskiqScheduler(one, [source]).on_ready(source, schedule)
        await one.shutdown()
        return len(await client.tasks("/taskiq"))

    assert [await send_all(), await send_all()] == [2, 2]
    clock_s[0] += 60
    assert [await send_all(), await send_all()] == [4, 4]


async def test_scheduled_task_can_requeue_itself(cluster):
    one, runs = make_broker(), []

    @one.task("again")
    async def again(context: Annotated[Context, TaskiqDepends()]) -> None:
        runs.append(None)
        if len(runs) == 1:
            await context.requeue()

    async with working(one):
        await again.kicker().with_labels(raftq_tick="daily report 60 60").kiq()
        await until(lambda: len(runs) == 2)


async def test_broker_sends_scheduled_retry_once_for_all_schedulers(client):
    one = make_broker()
    await one.startup()
    for _scheduler in range(2):
        await one.find_task("double").kicker().with_labels(raftq_tick="id 60 0", _retries=1).kiq(1)
    assert len(await client.tasks("/taskiq")) == 1
    await one.shutdown()


@pytest.mark.parametrize("id_", ["order 7", "x" * 64, "x" * 65])
async def test_results_progress_and_schedules_take_any_id(cluster, id_):
    source = RaftqScheduleSource()
    await source.startup()
    async with working(make_broker()) as one:
        double = one.find_task("double")
        sent = await double.kicker().with_task_id(id_).kiq(1)
        assert (await sent.wait_result(0, timeout=WAIT_TIMEOUT_S)).return_value == 2
        await one.result_backend.set_progress(id_, TaskProgress(state="STARTED", meta=1))
        assert (await sent.get_progress()).meta == 1
        await double.kicker().with_schedule_id(id_).schedule_by_cron(source, "* * * * *", 1)
    assert [schedule.schedule_id for schedule in await source.get_schedules()] == [id_]
    await source.delete_schedule(id_)
    assert await source.get_schedules() == []
    await source.shutdown()


async def test_get_schedules_reads_all_pages(cluster, client, monkeypatch):
    monkeypatch.setattr(schedules, "PAGE_DOCS", 2)
    source = RaftqScheduleSource()
    await source.startup()
    for id_ in "abcde":
        call = {"task_name": "double", "args": [], "kwargs": {}, "labels": {}}
        await source.add_schedule(ScheduledTask(**call, cron="* * * * *", schedule_id=id_))
    assert [schedule.schedule_id for schedule in await source.get_schedules()] == list("abcde")
    await source.shutdown()


@pytest.mark.parametrize(
    ("first_s", "next_s", "is_sent"),
    [(101.0, 110.99, True), (101.8, 111.0, True), (101.0, 110.0, False)],
)
async def test_tick_slightly_early_or_late_is_no_duplicate(first_s, next_s, is_sent):
    schedule = ScheduledTask(task_name="double", args=[], kwargs={}, labels={}, interval=10)
    assert Tick.of(schedule, next_s).is_duplicate(Tick.of(schedule, first_s).at_s) != is_sent


@pytest.mark.parametrize("value", [0, {}, {"labels": {"a": 1}}, {"labels": {}}])
async def test_get_schedules_skips_and_reports_invalid_schedule(client, caplog, value):
    source = RaftqScheduleSource()
    await source.startup()
    valid = ScheduledTask(task_name="double", labels={}, args=[], kwargs={}, cron="* * * * *")
    await source.add_schedule(valid)
    (namespace,) = await client.namespaces()
    await client.modify(doc_inserts=[raftq.DocInsert(namespace.name, "odd", value)])
    assert await source.get_schedules() == [valid]
    assert "the schedule 'odd' is invalid" in caplog.text
    await source.shutdown()


async def test_adapter_stores_all_docs_where_insert_alone_cannot_write(client):
    source = RaftqScheduleSource()
    await source.startup()
    async with working(make_broker()) as one:
        schedule = ScheduledTask(task_name="double", labels={}, args=[1], kwargs={}, interval=9)
        await source.add_schedule(schedule)
        source.pre_send(schedule)
        sent = await one.find_task("double").kicker().with_labels(**schedule.labels).kiq(1)
        await sent.wait_result(check_interval=0.01)
    await source.shutdown()
    assert [is_trusted_namespace(it.name) for it in await client.namespaces()] == [True] * 3
