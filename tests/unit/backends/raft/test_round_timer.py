"""The timer that schedules the engine's rounds."""

import asyncio

import pytest

from raftq_cluster.backends.raft.engine.pacing import STEP_S, RoundTimer

pytestmark = pytest.mark.asyncio


class FakeLoop:
    """Timers of a loop whose time a test sets."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.timers: list[asyncio.TimerHandle] = []

    def time(self) -> float:
        return self.now_s

    def call_at(self, when_s: float, callback: object, *_arguments: object) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when_s, callback, (), asyncio.get_running_loop())  # type: ignore[arg-type]
        self.timers.append(handle)
        return handle

    @property
    def due(self) -> list[float]:
        return [timer.when() for timer in self.timers if not timer.cancelled()]


def alarm(loop: FakeLoop, rung: list[float]) -> RoundTimer:
    return RoundTimer(loop, lambda: rung.append(loop.now_s))  # type: ignore[arg-type]


async def test_round_timer_fires_at_set_time() -> None:
    loop, rung = FakeLoop(), []
    alarm(loop, rung).set(0.5)
    assert loop.due == [100.5]
    loop.now_s = 100.5
    loop.timers[0]._run()
    assert rung == [100.5]


async def test_round_timer_moves_only_to_earlier_time() -> None:
    loop = FakeLoop()
    bell = alarm(loop, [])
    bell.set(0.5)
    bell.set(0.1)
    assert loop.due == [100.1]
    bell.set(0.3)
    bell.set(0.1 - STEP_S / 2)  # not worth a new timer
    assert len(loop.timers) == 2


async def test_round_timer_can_be_set_again_after_firing() -> None:
    loop, rung = FakeLoop(), []
    bell = alarm(loop, rung)
    bell.set(0.1)
    loop.now_s = 100.1
    loop.timers[0]._run()
    bell.set(0.4)
    assert loop.timers[1].when() == 100.5


async def test_round_timer_postpones_call_that_comes_early() -> None:
    loop, rung = FakeLoop(), []
    bell = alarm(loop, rung)
    bell.set(0.25)
    bell.set(0.5)
    for loop.now_s in (100.25, 100.5):
        loop.timers[-1]._run()
    assert rung == [100.5]


async def test_round_timer_does_not_fire_after_cancel() -> None:
    loop = FakeLoop()
    bell = alarm(loop, [])
    bell.set(0.1)
    bell.cancel()
    bell.cancel()
    assert loop.due == []
