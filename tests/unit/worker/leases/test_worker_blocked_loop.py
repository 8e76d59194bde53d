"""Handlers that block the event loop: their leases are still renewed, and no task is executed twice."""

import asyncio
import logging
import subprocess
import sys
import threading
from itertools import chain, repeat
from unittest.mock import DEFAULT, Mock

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S
from tests.support.waiting import until

from raftq import App, AsyncClient, Insert, Task, Unavailable, Worker
from raftq.testing import ManualClock, MemoryQueue
from raftq.worker.leases import blocked_loop
from raftq.worker.leases.alarm import Alarm
from raftq.worker.leases.leases import LeaseKeeper
from raftq.worker.stats import WorkerStats

LEASE_MS = 400
RENEWALS = 3  # more than one lease is long


@pytest.mark.slow
def test_handler_blocking_loop_beyond_lease_runs_once(caplog):
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    runs: list[Task] = []
    with queue.client() as client:
        client.put_many([Insert("q"), Insert("q")])
        worker = Worker(queue.client(), "q", concurrency=2, lease=LEASE_MS / 1_000)

        @worker.handler
        async def block(task: Task) -> None:
            runs.append(task)
            for renewal in range(1, RENEWALS + 1):
                clock.jump(LEASE_MS * 3 // 4)
                while client.task(task.id).version < task.version + renewal:
                    pass  # the loop stands still: this is no coroutine's way to wait
            if len(runs) > 1:
                worker.stop()

        with caplog.at_level(logging.WARNING, "raftq.worker"):
            worker.run()
        assert client.tasks("q") == []
    assert len({task.id for task in runs}) == len(runs) == 2
    assert "a handler blocks the event loop" in caplog.text


def test_replacement_requested_while_job_blocks_loop_runs_afterwards():
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    app, runs = App("/shop", queue.client()), list[int]()

    @app.job
    async def reindex(page: int) -> None:
        runs.append(page)
        if page == 1:
            (task,) = client.tasks(reindex.queue)
            replacement = Insert(reindex.queue, {"page": 2}, key="k", if_key_exists="replace")
            client.modify(inserts=[replacement])
            changed = client.task(task.id)
            clock.jump(LEASE_MS * 3 // 4)
            while client.task(task.id).version == changed.version:
                pass

    with queue.client() as client:
        reindex.options(key="k").enqueue(1)
        app.worker(max_tasks=2, lease=LEASE_MS / 1_000).run()
        assert runs == [1, 2]
        assert client.tasks(reindex.queue) == []


@pytest.mark.asyncio
async def test_commit_waits_for_fallback_renewal_and_uses_its_version():
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    async with queue.async_client("me") as client:
        leases, lease = await held_lease(client, clock)
        await clock.advance(LEASE_MS)
        taken = leases.table.begin_fallback(5 / 8)
        assert taken == [lease]
        pinning = asyncio.create_task(leases.table.pin(lease))
        await clock.advance(1)
        assert not pinning.done()
        newer = (await client.renew([lease.task], lease=LEASE_MS / 1_000)).renewed
        leases.table.end_fallback(taken, newer)
        leases.table.resume_after_fallback()
        await until(pinning.done)
        assert lease.task == newer[0]
        assert leases.table.begin_fallback(0) == []


@pytest.mark.asyncio
async def test_end_fallback_takes_lease_expiry_from_cluster():
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    async with queue.async_client("me") as client:
        leases, lease = await held_lease(client, clock)
        taken = leases.table.begin_fallback(0)
        newer = (await client.renew([lease.task], lease=LEASE_MS / 1_000)).renewed
        clock.jump(LEASE_MS)  # before the thread has read the response
        leases.table.end_fallback(taken, newer)
        assert leases.table.overdue(1) == [lease]


@pytest.mark.asyncio
async def test_renewal_ignores_loss_caused_by_concurrent_fallback():
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    async with queue.async_client("me") as client:
        leases, lease = await held_lease(client, clock)
        taken = leases.table.begin_fallback(0)
        newer = (await client.renew([lease.task], lease=LEASE_MS / 1_000)).renewed
        renewing = asyncio.create_task(leases.renewer.renew([lease]))
        await until(renewing.done)
        leases.table.end_fallback(taken, newer)
        assert lease.end_reason is None
        assert lease.task == newer[0]


@pytest.mark.asyncio
@pytest.mark.parametrize(("error", "version"), [(None, 2), (Unavailable("no leader"), 1)])
async def test_fallback_renewer_wakes_commit_that_waits_for_it(
    queue, client, clock, monkeypatch, error, version
):
    has_begun, is_pinned = threading.Event(), threading.Event()

    def open_client() -> AsyncClient:
        has_begun.set()
        is_pinned.wait()
        return queue.async_client("me")

    leases, lease = await held_lease(client, clock)
    if error:
        queue.fail_next("renew", error)
    clock.jump(LEASE_MS * 3 // 4)
    # At first no lease is overdue, and then the event loop has just renewed it itself. The thread must go on.
    for name in ("overdue", "begin_fallback"):
        method = Mock(wraps=getattr(leases.table, name), side_effect=chain([[]], repeat(DEFAULT)))
        monkeypatch.setattr(leases.table, name, method)
    monkeypatch.setattr(blocked_loop, "CHECKS_PER_LEASE", 60_000)
    fallback = blocked_loop.FallbackRenewer(leases.table, 60, open_client)
    assert has_begun.wait(WAIT_TIMEOUT_S)  # blocks the event loop
    pinning = asyncio.create_task(leases.table.pin(lease))
    await clock.advance(0)
    fallback.stop()
    is_pinned.set()
    await until(pinning.done)
    assert lease.task.version == version


@pytest.mark.asyncio
async def test_fallback_renewer_renews_version_and_value_that_loop_has_not_read(
    queue, client, clock
):
    leases, lease = await held_lease(client, clock)
    await client.modify(changes=[lease.task.change(value="written")])
    fallback = blocked_loop.FallbackRenewer(leases.table, 60, lambda: queue.async_client("me"))
    fallback.stop()
    fallback.stop()  # does nothing
    (task,) = await fallback._renew([lease])
    assert (task.version, task.value, task.at - task.modified) == (3, "written", 60_000)


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_other_thread_leaves_the_setting_of_an_alarm_to_the_event_loop(clock):
    alarm = Alarm(clock)
    thread = threading.Thread(target=alarm.set_from_any_thread)
    thread.start()
    thread.join()
    assert not alarm.is_set()
    await asyncio.sleep(0)
    assert alarm.is_set()


async def held_lease(client: AsyncClient, clock: ManualClock):
    """Claim a task, and hold its lease in a keeper that does not run."""
    await client.put("q")
    leases = LeaseKeeper(client, LEASE_MS / 1_000, clock, WorkerStats())
    (task,) = await client.claim("q", lease=LEASE_MS / 1_000)
    return leases, leases.table.hold(task)


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
from raftq.worker.leases import os_threads
lock = os_threads.new_lock()
lock.acquire()
os_threads.start_daemon(lock.release, "test")
while lock.locked():
    pass  # no other greenlet runs
"""


@pytest.mark.slow
def test_start_daemon_runs_while_greenlet_blocks():
    subprocess.run([sys.executable, "-c", UNDER_GEVENT], check=True, timeout=60)
