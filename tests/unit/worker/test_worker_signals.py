"""Signals stop the worker, the program's handlers are restored, and forked processes terminate."""

import asyncio
import multiprocessing
import os
import signal

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S
from tests.support.waiting import until

from raftq import Insert, Task, Worker
from raftq.testing import MemoryQueue
from raftq.worker.posix_signals import SAME_REQUEST_S, debounced


@pytest.mark.slow
def test_first_signal_drains_and_second_ends_drain():
    queue = MemoryQueue()
    with queue.client() as client:
        client.put("q")
        cancelled: list[Task] = []
        worker = Worker(client, "q", drain=1_000.0)

        @worker.handler
        async def work(task: Task) -> None:
            os.kill(os.getpid(), signal.SIGTERM)
            try:
                await until(lambda: worker.state == "draining")
                while True:  # a second after the first signal, one counts as another request
                    os.kill(os.getpid(), signal.SIGINT)
                    await asyncio.sleep(0)
            except asyncio.CancelledError:
                cancelled.append(task)
                raise

        worker.run()
        assert len(cancelled) == worker.stats.released == 1


def test_run_restores_signal_handlers():
    mine = [lambda *_: None, signal.SIG_IGN]
    before = [signal.signal(signal.SIGTERM, mine[0]), signal.signal(signal.SIGINT, mine[1])]
    try:
        with MemoryQueue().client() as client:
            worker = Worker(client, "q", handler=print)
            worker.stop()
            worker.run()
        assert [signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)] == mine
    finally:
        signal.signal(signal.SIGTERM, before[0])
        signal.signal(signal.SIGINT, before[1])


def test_first_signal_does_not_shorten_running_drain():
    queue = MemoryQueue()
    with queue.client() as client:
        client.put("q")
        worker = Worker(client, "q", drain=1_000.0)

        @worker.handler
        async def work(_: Task) -> None:
            worker.stop()
            await until(lambda: worker.state == "draining")
            os.kill(os.getpid(), signal.SIGTERM)
            for _ in range(100):
                await asyncio.sleep(0)

        worker.run()
    assert worker.stats.done == 1


def test_sigterm_ends_forked_child_but_not_worker():
    queue = MemoryQueue()
    with queue.client() as client:
        client.put_many(Insert("q") for _ in range(2))
        codes: list[int | None] = []
        worker = Worker(client, "q")

        @worker.handler
        def work(_: Task) -> None:
            child = multiprocessing.get_context("fork").Process(target=signal.pause)
            child.start()
            child.terminate()
            child.join(WAIT_TIMEOUT_S)
            codes.append(child.exitcode)
            if len(codes) == 2:
                worker.stop()

        worker.run()
    assert codes == [-signal.SIGTERM] * 2


def test_debounced_merges_simultaneous_signals():
    now_s, heard = 5.0, []
    on_signal = debounced(lambda: heard.append(now_s), lambda: now_s)
    on_signal()
    on_signal()
    assert heard == [5.0]
    now_s += SAME_REQUEST_S
    on_signal()
    assert heard == [5.0, 5.0 + SAME_REQUEST_S]
