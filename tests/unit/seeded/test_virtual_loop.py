"""The loop never waits for a timer, and a seed decides when its turns run."""

import asyncio
import socket
import sys
import threading
from functools import partial
from random import Random

import pytest
from tests.support.seeded import loop
from tests.support.seeded.loop import VirtualClock, VirtualLoop


def run(coroutine, clock=None, **options):
    with asyncio.Runner(loop_factory=partial(VirtualLoop, clock, **options)) as runner:
        return runner.run(coroutine)


def now_s():
    return asyncio.get_running_loop().time()


async def times_of_turns(count):
    return [await asyncio.sleep(0, now_s()) for _ in range(count)]


def test_virtual_loop_jumps_to_the_next_timer():
    async def sleep_for_a_week():
        await asyncio.sleep(7 * 86_400)
        return now_s()

    assert run(sleep_for_a_week()) == pytest.approx(7 * 86_400, abs=1e-6)


def test_virtual_loop_repeats_the_turns_of_a_seed():
    first, again, other = (
        run(times_of_turns(1_000), VirtualClock(turns=Random(seed))) for seed in (1, 1, 2)
    )
    assert first == again != other


def test_virtual_loop_reads_a_socket_before_it_jumps():
    async def greet(_reader, writer):
        writer.write(b"hello")
        writer.close()

    async def listen():
        async with await asyncio.start_server(greet, "127.0.0.1") as server, asyncio.timeout(1e-3):
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            greeting = await reader.read()
            writer.close()
            return greeting

    assert run(listen()) == b"hello"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="TCP_CORK exists only on Linux")
def test_virtual_loop_stands_still_while_tcp_holds_data_back():
    async def greet(reader, writer):
        # The kernel sends corked data after 200 ms of real time.
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        writer.write(b"hello")
        await reader.read()
        writer.close()

    async def listen():
        async with await asyncio.start_server(greet, "127.0.0.1") as server, asyncio.timeout(1e-3):
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            greeting = await reader.readexactly(5)
            writer.write_eof()
            await reader.read()
            writer.close()
            return greeting

    assert run(listen()) == b"hello"


def test_virtual_loop_stands_still_during_a_call_in_a_thread():
    async def call():
        async with asyncio.timeout(1e-6):
            return await asyncio.to_thread(threading.Event().wait, 0.01)

    assert run(call()) is False


def test_virtual_loop_reports_a_call_that_waits_for_it(monkeypatch):
    monkeypatch.setattr(loop, "MAX_CALL_S", 0)
    clock, event = VirtualClock(), threading.Event()

    async def call():
        asyncio.get_running_loop().call_soon(event.set)
        await asyncio.to_thread(event.wait)

    run(call(), clock)
    assert "waits for the event loop" in clock.problem


def test_virtual_loop_fails_on_a_deadlock():
    with pytest.raises(AssertionError, match="wait for each other"):
        run(asyncio.Event().wait())


def test_virtual_loop_fails_after_max_turns():
    with pytest.raises(AssertionError, match="busy without end"):
        run(times_of_turns(100), max_turns=50)


def test_follow_real_time_continues_from_the_virtual_time():
    clock = VirtualClock(start_ns=10**18)
    clock.follow_real_time()
    assert 10**18 <= clock.monotonic_ns() < 10**18 + 3_600 * 10**9
