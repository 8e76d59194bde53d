"""A test has its own clock and random numbers, and is told if it does what virtual time cannot wait for."""

import asyncio
import random
import secrets
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from tests.support.seeded import world

from raftq.system import real_clock
from raftq.worker.calls.threads import DaemonThreads
from raftq_cluster import platforms


def drawn(seed):
    with world.entered(seed, is_virtual=False):
        return random.random(), uuid4(), secrets.token_hex(), secrets.randbits(62)


def test_entered_seeds_each_source_of_random_numbers():
    for first, again, other in zip(drawn("a"), drawn("a"), drawn("b"), strict=True):
        assert first == again != other


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("read", "per_second"),
    [(time.time, 1), (time.time_ns, 1e9), (real_clock.monotonic, 1), (platforms.uptime_ns, 1e9)],
)
async def test_clock_of_an_async_test_is_virtual(read, per_second):
    before = read()
    await asyncio.sleep(3_600)
    assert (read() - before) / per_second == pytest.approx(3_600, abs=0.1)


def test_entered_leaves_older_threads_on_real_time():
    with ThreadPoolExecutor(1) as pool:
        before_s = pool.submit(time.time).result()
        with world.entered("a", is_virtual=True):
            assert time.time() < before_s - 86_400 < pool.submit(time.time).result()


def start_thread():
    thread = threading.Thread(name="mine")
    thread.start()
    thread.join()


def start_process():
    subprocess.Popen([sys.executable, "-Sc", ""]).wait()


def run_process():
    subprocess.run([sys.executable, "-Sc", ""], check=True)


def call_handler():
    async def call():
        threads = DaemonThreads()
        await threads.start(int)
        threads.stop()

    with asyncio.Runner() as runner:
        runner.run(call())


def connect_from_a_pool():
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(socket.create_connection, server.getsockname()).result().close()


def start_thread_on_real_time():
    world.use_real_time()
    start_thread()


@pytest.mark.parametrize(
    ("action", "problem"),
    [
        (start_thread, "starts the thread 'mine'"),
        (start_process, "starts a process"),
        (call_handler, "runs a synchronous handler in a thread"),
        (connect_from_a_pool, "connects to a server from a thread"),
        (run_process, ""),
        (start_thread_on_real_time, ""),
    ],
)
def test_entered_notes_what_virtual_time_cannot_wait_for(action, problem):
    with world.entered("a", is_virtual=True) as entered:
        action()
    assert entered.clock.problem == problem
