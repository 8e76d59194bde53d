"""The tools for users' tests: the double's faults and waits, and the clock that stands still."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Coroutine
from types import SimpleNamespace

import pytest
from tests.support.processes.node import child_environment

import raftq
from raftq.testing import ManualClock, MemoryQueue
from raftq.testing.clock import settle
from raftq.testing.node_loop import NodeLoop, NodeTask
from raftq.transport import clock as clock_module
from raftq.wire.documents import ClaimRequest


@pytest.mark.asyncio
async def test_manual_clock_wakes_sleepers_in_order():
    clock = ManualClock()
    woken: list[tuple[str, float]] = []

    async def sleep(name: str, delay_s: float) -> None:
        await clock.sleep(delay_s)
        woken.append((name, clock.monotonic()))

    sleepers = [
        asyncio.create_task(sleep(name, s)) for name, s in (("b", 2.0), ("a", 1.0), ("c", 9.0))
    ]
    await clock.advance(2_500)
    assert woken == [("a", 1.0), ("b", 2.0)]
    assert clock.monotonic() == 2.5
    clock.jump(6_500)
    await asyncio.gather(*sleepers)
    assert woken[-1] == ("c", 9.0)


@pytest.mark.asyncio
async def test_manual_clock_advance_wakes_chained_sleeps():
    clock = ManualClock()
    ticks = 0

    async def tick() -> None:
        nonlocal ticks
        while True:
            await clock.sleep(1.0)
            ticks += 1

    ticking = asyncio.create_task(tick())
    await clock.advance(10_000)
    ticking.cancel()
    assert ticks == 10


@pytest.mark.asyncio
@pytest.mark.parametrize("turns", range(12))
async def test_memory_queue_claim_wakes_when_clock_moves_as_wait_begins(turns: int):
    queue = MemoryQueue(clock=ManualClock())
    client = queue.async_client()
    await client.put("/later", delay=1)
    claiming = asyncio.create_task(client.claim("/later", wait="1m"))
    for _ in range(turns):
        await asyncio.sleep(0)
    queue.clock.jump(1_000)
    for _ in range(50):
        await asyncio.sleep(0)
    assert claiming.done()
    assert len(claiming.result()) == 1


@pytest.mark.asyncio
async def test_manual_clock_drops_cancelled_sleeper():
    clock = ManualClock()
    sleeping = asyncio.create_task(clock.sleep(5.0))
    await asyncio.sleep(0)
    sleeping.cancel()
    await asyncio.wait({sleeping})
    await clock.advance(10_000)
    assert sleeping.cancelled()


@pytest.mark.asyncio
async def test_fail_next_fails_before_or_after_applying_call():
    queue = MemoryQueue()
    client = queue.async_client()
    queue.fail_next("modify", raftq.Unavailable("first"))
    queue.fail_next("modify", raftq.OutcomeUnknown("second"), after_applying=True)
    with pytest.raises(raftq.Unavailable, match="first"):
        await client.put("q", 1)
    assert await client.queues() == []
    with pytest.raises(raftq.OutcomeUnknown, match="second"):
        await client.put("q", 2)
    assert [task.value for task in await client.tasks("q")] == [2]
    await client.put("q", 3)


@pytest.mark.asyncio
async def test_memory_queue_is_deterministic_per_seed():
    async def choices(seed: int) -> list[int]:
        client = MemoryQueue(seed=seed).async_client()
        await client.put_many(raftq.Insert("q", n) for n in range(50))
        return [(await client.claim("q"))[0].value for _ in range(50)]

    assert await choices(1) == await choices(1) != await choices(2)


def test_memory_queue_wakes_waiters_across_threads():
    queue = MemoryQueue(clock=ManualClock())
    got: list[object] = []
    with queue.client() as worker, queue.client() as producer:
        worker.time()
        thread = threading.Thread(
            target=lambda: got.extend(worker.claim("q", wait="1m")), daemon=True
        )
        thread.start()
        producer.put("q", 1)
        thread.join(30)
    assert len(got) == 1


def test_manual_clock_jump_expires_lease_synchronously():
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    with queue.client("one") as one, queue.client("two") as two:
        one.put("q", 1)
        assert one.claim("q", lease=1)
        assert two.claim("q") == []
        clock.jump(1_000)
        assert two.claim("q")[0].claims == 2


@pytest.mark.asyncio
async def test_memory_queue_uses_real_time_by_default():
    client = MemoryQueue().async_client()
    await client.put("q", delay=0.02)
    async with asyncio.timeout(30):
        assert len(await client.claim("q", wait=5)) == 1


@pytest.mark.asyncio
async def test_memory_queue_wait_ends_despite_frozen_system_time(monkeypatch):
    frozen = SimpleNamespace(monotonic=lambda: 1.0, time_ns=lambda: 1_000_000_000)
    monkeypatch.setattr(clock_module, "time", frozen)
    async with asyncio.timeout(30), MemoryQueue().async_client() as client:
        assert await client.claim("/mail", wait=0.01) == []
        await client.put("/mail", 1)
        assert not await client.wait_empty("/mail", timeout=0.01)


@pytest.mark.asyncio
async def test_memory_queue_allows_freeing_waiting_claim_during_other_call():
    class Clock(ManualClock):
        waiting: Coroutine[object, object, object] | None = None

        def time_ms(self) -> int:
            waiting, self.waiting = self.waiting, None
            if waiting is not None:
                waiting.close()  # the garbage collector does it at any moment
            return super().time_ms()

    queue = MemoryQueue(clock=Clock())
    claim = queue._call("claim", ClaimRequest(queues=["q"], wait_ms=1_000))
    claim.send(None)
    queue.clock.waiting = claim
    client = queue.async_client()
    await client.put("q")
    assert len(await client.claim("q")) == 1


@pytest.mark.slow
def test_in_memory_app_imports_no_server_dependencies():
    program = """
import sys
import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/shop")
add = app.job(name="add", keep="1h")(lambda: 3)
with InMemoryApp(app) as jobs:
    job = add.enqueue()
    jobs.advance()
    assert job.result() == 3
with app.inline():
    assert add.enqueue().result() == 3
print({"psycopg", "msgpack", "prometheus_client", "pysyncobj", "structlog", "uvloop"} & sys.modules.keys())
"""
    command, env = [sys.executable, "-c", program], child_environment()
    assert subprocess.check_output(command, env=env, text=True) == "set()\n"


@pytest.mark.asyncio
async def test_manual_clock_is_monotonic_under_concurrent_advance():
    clock = ManualClock(0)
    await asyncio.gather(clock.advance(1_000), clock.advance(10))
    assert clock.time_ms() == 1_000


def test_memory_queue_tolerates_claim_waiting_in_closed_loop(monkeypatch):
    queue = MemoryQueue(clock=ManualClock())
    with asyncio.Runner() as runner, queue.client() as client:
        loop = runner.get_loop()
        claiming = loop.create_task(queue.async_client().claim("/mail", wait=20))
        runner.run(settle())
        with monkeypatch.context() as patch:
            patch.setattr(loop, "_closed", True)
            put = client.put("/mail", 7)
        runner.run(settle())
        claiming.cancel()
    assert put.value == 7


def test_node_loop_lets_two_tasks_await_one_future():
    loop = NodeLoop()
    shared = loop.create_future()

    async def wait() -> object:
        return await shared

    tasks = [NodeTask(loop, wait()) for _ in range(2)]
    loop.run(0)
    shared.set_result(7)
    loop.run(0)
    assert [task.result() for task in tasks] == [7, 7]
