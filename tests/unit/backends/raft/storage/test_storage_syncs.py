"""When syncs run, what they cover, and how their end comes back to the event loop."""

import asyncio
import errno
import os
import threading
import time
from pathlib import Path

import pytest
from tests.support.virtual.disk import Fault, VirtualDisk
from tests.support.virtual.inline_runner import InlineRunner
from tests.support.virtual.storage_checker import open_store

from raftq_cluster.backends.raft.storage.errors import StorageFailedError, StorageFullError
from raftq_cluster.backends.raft.storage.runners import Job, ThreadRunner
from raftq_cluster.backends.raft.storage.store import DurableLog, Store

pytestmark = pytest.mark.real_time


class Node:
    """A log whose syncs run when the test says so."""

    def __init__(self) -> None:
        self.disk = VirtualDisk()
        self.store: Store = open_store(self.disk)
        self.waiting: list[Job] = []
        self.told: list[Exception | None] = []
        self.log = DurableLog(self.store, InlineRunner(self.waiting.append), lambda: 0.0)

    def sync(self) -> None:
        self.log.begin_sync(self.told.append)
        self.waiting.pop(0)()


def test_begin_sync_covers_earlier_writes() -> None:
    node = Node()
    node.log.append(1, b"x")
    node.log.set_vote(2, "n1")
    node.log.begin_sync(node.told.append)
    node.log.append(1, b"x")
    assert (node.told, node.log.durable_index, node.log.vote_is_durable) == ([], 0, False)
    node.waiting.pop()()
    assert (node.told, node.log.durable_index, node.log.vote_is_durable) == ([None], 1, True)
    assert node.log.is_dirty


def test_vote_during_sync_waits_for_next_sync() -> None:
    node = Node()
    node.log.append(1, b"x")
    node.log.begin_sync(node.told.append)
    node.log.set_vote(2, "n1")
    node.waiting.pop()()
    assert not node.log.vote_is_durable
    node.sync()
    assert node.log.vote_is_durable
    assert not node.log.is_dirty


def test_begin_sync_raises_on_full_disk_and_can_be_retried() -> None:
    node = Node()
    node.log.append(1, b"x")
    node.disk.faults.append(Fault("write", errno.ENOSPC))
    with pytest.raises(StorageFullError):
        node.sync()
    assert node.log.sync_s() == 0
    node.sync()
    assert (node.told, node.log.durable_index) == ([None], 1)


@pytest.mark.parametrize("call", ["sync_data", "sync_directory"])
def test_failed_sync_freezes_durable_index(call: str) -> None:
    node = Node()
    for _ in range(40):
        node.log.append(1, b"x" * 500)
    node.disk.faults.append(Fault(call, errno.EIO))
    node.sync()
    (failure,) = node.told
    assert isinstance(failure, StorageFailedError)
    with pytest.raises(StorageFailedError):
        node.log.append(1, b"x")
    assert node.log.durable_index == 0


def test_begin_sync_fails_permanently_on_write_error() -> None:
    node = Node()
    node.log.append(1, b"x")
    node.disk.faults.append(Fault("write", errno.EIO))
    for _ in range(2):
        with pytest.raises(StorageFailedError):
            node.sync()


def test_sync_reports_unexpected_exception_as_storage_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node()
    node.log.append(1, b"x")

    def burst(_self: object) -> None:
        raise RuntimeError("burst")

    monkeypatch.setattr("tests.support.virtual.disk.VirtualFile.sync_data", burst)
    node.sync()
    (failure,) = node.told
    assert isinstance(failure, StorageFailedError)
    assert "burst" in str(failure)


# --- where -------------------------------------------------------------------------------------------


@pytest.fixture(params=["eventfd", "none"])
def has_eventfd(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    if request.param == "none":
        monkeypatch.delattr(os, "eventfd")
    return bool(request.param == "eventfd")


async def submitted(runner: ThreadRunner, job: Job) -> Exception | None:
    told: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
    runner.submit(job, told.set_result)
    return await asyncio.wait_for(told, 30)


@pytest.mark.usefixtures("has_eventfd")
@pytest.mark.asyncio
async def test_thread_runner_runs_job_in_thread_and_notifies_loop() -> None:
    runner = ThreadRunner(asyncio.get_running_loop(), "sync")
    seen: list[str] = []
    assert await submitted(runner, lambda: seen.append(threading.current_thread().name)) is None
    assert seen == ["sync"]
    runner.close()


@pytest.mark.usefixtures("has_eventfd")
@pytest.mark.asyncio
async def test_thread_runner_notifies_in_order() -> None:
    runner = ThreadRunner(asyncio.get_running_loop(), "sync")
    seen: list[int] = []
    for n in range(50):
        runner.submit(lambda: None, lambda _error, n=n: seen.append(n))
    await submitted(runner, lambda: None)
    assert seen == list(range(50))
    runner.close()


@pytest.mark.asyncio
async def test_thread_runner_reports_error_and_continues() -> None:
    runner = ThreadRunner(asyncio.get_running_loop(), "sync")

    def fail() -> None:
        raise ValueError

    assert isinstance(await submitted(runner, fail), ValueError)
    assert await submitted(runner, lambda: None) is None
    runner.close()


@pytest.mark.usefixtures("has_eventfd")
@pytest.mark.asyncio
async def test_thread_runner_close_finishes_jobs_without_callbacks() -> None:
    runner = ThreadRunner(asyncio.get_running_loop(), "sync")
    seen: list[object] = []
    for n in range(20):
        runner.submit(lambda n=n: seen.append(n), seen.append)
    runner.close()
    runner.close()
    await asyncio.sleep(0)
    assert seen == list(range(20))


@pytest.mark.asyncio
async def test_thread_runner_close_times_out_on_hung_job() -> None:
    runner = ThreadRunner(asyncio.get_running_loop(), "sync", join_timeout_s=0.01)
    stall, ended = threading.Event(), threading.Event()
    runner.submit(stall.wait, lambda _error: None)
    runner.submit(ended.set, lambda _error: None)
    runner.close()
    assert not ended.is_set()
    stall.set()
    assert ended.wait(30)


def test_thread_runner_tolerates_closed_loop_without_eventfd(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(os, "eventfd")
    loop = asyncio.new_event_loop()
    runner = ThreadRunner(loop, "sync")
    loop.close()
    ran = threading.Event()
    runner.submit(ran.set, lambda _error: None)
    runner.close()
    assert ran.is_set()


@pytest.mark.asyncio
async def test_store_on_real_disk_syncs_through_thread_runner(tmp_path: Path) -> None:
    from raftq_cluster.backends.raft.storage.files import DiskFiles

    store = Store.open(DiskFiles(), tmp_path, b"c1/n1")
    runner = ThreadRunner(asyncio.get_running_loop(), "sync")
    log = DurableLog(store, runner, time.monotonic)
    for n in range(100):
        log.append(1, b"%d" % n)
        if n % 10 == 9:
            done: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
            log.begin_sync(done.set_result)
            assert await asyncio.wait_for(done, 30) is None
    runner.close()
    store.close()
    again = Store.open(DiskFiles(), tmp_path, b"c1/n1")
    assert [data for _, data in again.wal.memory.entries(1, 101)] == [b"%d" % n for n in range(100)]
    again.close()
