"""Which code version decides schedules and limits during a rolling deploy."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any
from unittest import mock

import pytest
import pytest_asyncio
from tests.support.client.workers import serving

import raftq
from raftq import AsyncClient, Overloaded
from raftq.jobs.deploys import records
from raftq.jobs.deploys.in_code import send
from raftq.jobs.deploys.versions import Check, CodeVersions
from raftq.testing import ManualClock, MemoryQueue
from raftq.testing.clock import settle
from raftq.wire.queue_settings import Settings
from raftq.wire.schedule_documents import SetScheduleRequest
from raftq.worker.worker import control_of

MINUTE_MS = 60_000

clock = ManualClock()


@pytest_asyncio.fixture
async def client() -> AsyncIterator[AsyncClient]:
    async with MemoryQueue(clock=clock).async_client() as client:
        yield client


def worker(client: AsyncClient, schedule: str, running: int | None = None) -> raftq.Worker:
    """Make a worker with one version of the code."""
    app = raftq.App("/shop")

    @app.job(schedule=schedule, max_running=running)
    async def look_for_mail() -> None: ...

    return app.worker(client=client)


async def pass_minutes(count: int) -> None:
    for _ in range(count):
        clock.jump(MINUTE_MS)
        await settle()


async def stored(client: AsyncClient) -> tuple[object, ...]:
    """Return what is stored: the schedule and the limit."""
    found = [it.schedule for it in await client.schedules.list()]
    return (*found, *[row.max_running for row in await client.settings()])


OLD, NEW = ("30d", 5), ("10d", 1)
HAS_OLD, HAS_NEW = ("30d", 5), ("10d", 1)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_old_worker_does_not_overwrite_settings_of_running_new_code(client):
    old = [serving(worker(client, *OLD)) for _ in range(2)]
    async with old[0], serving(worker(client, *NEW)), old[1]:
        assert await stored(client) == HAS_NEW
        await pass_minutes(15)
        assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
@pytest.mark.slow
async def test_worker_without_schedule_keeps_schedule_of_newer_code(client):
    async with serving(worker(client, *NEW)), serving(worker(client, "")):
        await pass_minutes(15)
        assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
@pytest.mark.parametrize("restarts", [True, False])
async def test_rollback_restores_old_settings_after_delay(client, restarts):
    async with serving(worker(client, *OLD)):
        async with serving(worker(client, *NEW)):
            pass
        if not restarts:  # the new code was tried on one machine only
            await pass_minutes(10)
            assert await stored(client) == HAS_OLD
            return
    async with serving(worker(client, *OLD)):
        assert await stored(client) == HAS_NEW
        await pass_minutes(10)
        assert await stored(client) == HAS_OLD


@pytest.mark.asyncio
async def test_schedule_removed_in_new_code_ends_after_delay(client):
    async with serving(worker(client, *NEW)):
        pass
    async with serving(worker(client, "", 1)):
        await pass_minutes(10)
        assert await stored(client) == (1,)


@pytest.mark.asyncio
async def test_worker_rewrites_externally_replaced_schedule(client):
    async with serving(worker(client, *NEW)):
        await send(SetScheduleRequest(queue="/shop/look_for_mail", key="", schedule="30d"), client)
        await pass_minutes(2)
        assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
async def test_worker_starts_despite_full_store():
    queue = MemoryQueue(clock=clock)
    async with queue.async_client() as client:
        queue.fail_next("modify", Overloaded("no room", code="store_full"))
        async with serving(worker(client, *NEW)) as running:
            await pass_minutes(0)
            assert not running.done()
            await pass_minutes(2)
            assert await stored(client) == HAS_NEW


@pytest.mark.asyncio
async def test_operator_limit_holds_while_worker_runs(client):
    async with serving(worker(client, *NEW)):
        await client.configure("/shop/look_for_mail", max_running=7)
        await pass_minutes(15)
        assert await stored(client) == ("10d", 7)


async def start(client: AsyncClient, **options: Any) -> Settings:
    """Start a worker whose function has these options, and return the settings of its queue."""
    app = raftq.App("/shop")
    app.job(name="sync", **options)(lambda: None)
    await control_of(app.worker(client=client)).on_start(client)
    return next(iter(await client.settings()), Settings(pattern="/shop/sync"))


@pytest.mark.asyncio
async def test_operator_limit_lasts_until_its_value_in_code_changes(client, caplog):
    await start(client, rate="50/s", max_running=5)
    await client.configure("/shop/sync", rate="1/s")
    assert (await start(client, rate="50/s", max_running=5)).rate == "1/s"
    assert "--rate 1/s" in caplog.text
    assert "raftq queues set /shop/sync --rate 50/s" in caplog.text
    row = await start(client, rate="50/s", max_running=6, keep="1h")
    assert (row.rate, row.max_running) == ("1/s", 6)
    assert (await start(client, rate="40/s")).rate == "40/s"
    await client.configure("/shop/sync", rate=None)
    assert (await start(client, rate="40/s")).rate == "40/s"


@pytest.mark.asyncio
async def test_operator_history_lasts_until_its_value_in_code_changes(client):
    await start(client, history="2s")
    await client.configure("/shop/sync", history="1s")
    assert (await start(client, history="2s")).history_ms == 1_000
    with mock.patch.object(client, "configure", side_effect=Overloaded("no room")):
        await start(client, history=False)
    assert (await start(client, history=False)).history_ms == 0


@pytest.mark.asyncio
@pytest.mark.parametrize("has_written", [False, True])
@pytest.mark.parametrize("next_limit", [5, 6])
async def test_worker_stores_limit_after_crash_of_another(client, has_written, next_limit):
    await start(client, max_running=5)
    with (
        mock.patch.object(client, "configure", side_effect=OSError("crash")),
        pytest.raises(OSError, match="crash"),
    ):
        await start(client, max_running=6)
    if has_written:
        await client.configure("/shop/sync", max_running=6)
    assert (await start(client, max_running=next_limit, keep="1h")).max_running == next_limit


@pytest.mark.asyncio
async def test_worker_corrects_late_write_of_older_code(client):
    async with AsyncExitStack() as stack:

        async def configure_late(*args, **kwargs):
            del client.configure
            await stack.enter_async_context(serving(worker(client, *NEW)))
            await client.configure(*args, **kwargs)

        client.configure = configure_late
        await control_of(worker(client, *OLD)).on_start(client)
        assert await stored(client) == HAS_OLD
        await pass_minutes(2)
        assert await stored(client) == HAS_NEW


def test_seen_code_prefers_most_recently_seen_version() -> None:
    seen = CodeVersions(seen=("a", "b"), current="a")
    assert seen.after(Check(digest="b", now_ms=0)).current == "b"
    assert seen.after(Check(digest="c", now_ms=0)).current == "c"


def test_seen_code_counts_simultaneous_checks_once() -> None:
    seen = CodeVersions(seen=("a", "b"), current="b")
    for _ in range(100):
        seen = seen.after(Check(digest="a", now_ms=1_000_000))
    assert seen.current == "b"


@pytest.mark.asyncio
async def test_worker_finds_removed_schedule_among_many_others(client):
    for key in map(str, range(101)):
        await send(SetScheduleRequest(queue="/shop/look_for_mail", key=key, schedule="1h"), client)
    for schedule, count in (("30d", 102), ("", 101)):
        await control_of(worker(client, schedule, running=1)).on_start(client)
        assert len(await client.schedules.list()) == count


def limited_worker(client: AsyncClient, runs: list[str], **limits: Any) -> raftq.Worker:
    """Make a worker for the function ``sync``, which has limits, and for ``mail``, which has none."""
    app = raftq.App("/shop")

    @app.job(**limits)
    async def sync() -> None:
        runs.append("sync")

    @app.job
    async def mail() -> None:
        runs.append("mail")

    return app.worker(client=client)


async def enqueue_both(client: AsyncClient) -> None:
    await client.modify(inserts=[raftq.Insert(f"/shop/{name}", {}) for name in ("sync", "mail")])


@pytest.mark.asyncio
@pytest.mark.parametrize("method", ["configure", "settings", "time"])
async def test_worker_holds_back_function_until_its_limits_are_stored(client, caplog, method):
    runs = []
    await enqueue_both(client)
    async with AsyncExitStack() as stack:
        with mock.patch.object(client, method, side_effect=Overloaded("no room")):
            await stack.enter_async_context(serving(limited_worker(client, runs, max_running=1)))
            await pass_minutes(3)
        assert runs == ["mail"]
        assert caplog.text.count("not running /shop/sync until") == 1
        await pass_minutes(2)
        assert runs == ["mail", "sync"]


@pytest.mark.asyncio
@pytest.mark.parametrize("error", [Overloaded("no room"), raftq.DependencyError()])
async def test_worker_stores_limits_although_it_cannot_write_the_record(client, error, monkeypatch):
    monkeypatch.setattr(records, "RETRY_PAUSE_S", 0)
    with mock.patch.object(client, "modify", side_effect=error):
        assert (await start(client, max_running=1)).max_running == 1


@pytest.mark.asyncio
async def test_worker_with_older_code_holds_back_function_that_has_no_limits_yet(client):
    with mock.patch.object(client, "configure", side_effect=Overloaded("no room")):
        await control_of(limited_worker(client, [], max_running=1)).on_start(client)
        await start(client, max_running=2)
    runs = []
    await enqueue_both(client)
    async with serving(limited_worker(client, runs, max_running=1)):
        await pass_minutes(1)
        assert runs == ["mail"]
        await start(client, max_running=2)
        await pass_minutes(2)
        assert runs == ["mail", "sync"]
