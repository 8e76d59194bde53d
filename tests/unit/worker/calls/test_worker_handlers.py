"""Handlers of every shape, and the threads that run those without ``async``."""

import asyncio
import contextlib
import contextvars
import functools
import gc
import itertools
import logging
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S
from tests.support.thread_shortage import refuse_thread

from raftq import Context, Task
from raftq.testing import ManualClock
from raftq.worker.calls.handlers import channel_of, wrap_handler
from raftq.worker.calls.interrupts import FunctionStopped, InterruptibleCall
from raftq.worker.calls.threads import DaemonThreads, wait_for_threads

pytestmark = pytest.mark.real_time

TASK = Task(id="t", version=1, queue="q", at=0)


async def result_of(handler, *, threads=None) -> object:
    threads = threads or DaemonThreads()
    try:
        return await wrap_handler(handler).start(threads, TASK, Context(TASK))
    finally:
        threads.stop()


class Object:
    def work(self, task, context):
        return (task, type(context))

    async def work_async(self, task):
        return task

    async def __call__(self, task):
        return task


async def with_default(task, flag=False):
    return (task, flag)


def with_session(function):
    @functools.wraps(function)
    async def call(task):
        return await function(task, "session")

    return call


def passing_on(function):
    @functools.wraps(function)
    def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


@with_session
async def injected(task, session):
    return session


@passing_on
def wrapped(task, context):
    return type(context)


@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        (lambda task: task, TASK),
        (lambda task, context: type(context), Context),
        (Object().work, (TASK, Context)),
        (Object().work_async, TASK),
        (Object(), TASK),
        (with_default, (TASK, False)),
        (functools.partial(with_default, flag=True), (TASK, True)),
        (injected, "session"),
        (wrapped, Context),
        (repr, repr(TASK)),
        (type, Task),  # does not tell what it takes
    ],
)
@pytest.mark.asyncio
async def test_wrap_handler_supports_every_handler_signature(handler, expected):
    assert await result_of(handler) == expected


def test_wrap_handler_rejects_non_callable():
    with pytest.raises(TypeError, match="a handler is a function"):
        wrap_handler("send")


@pytest.mark.asyncio
async def test_wrap_handler_propagates_thread_errors():
    def fail(_):
        raise KeyError("odd")

    with pytest.raises(KeyError, match="odd"):
        await result_of(fail)


@pytest.mark.parametrize("error", [StopIteration(1), SystemExit(3), KeyboardInterrupt()])
@pytest.mark.asyncio
async def test_daemon_threads_survive_special_exceptions(error):
    def fail(_):
        raise error

    threads = DaemonThreads()
    with pytest.raises(BaseException) as raised:
        await result_of(fail, threads=threads)
    assert raised.value is error or repr(error) in str(raised.value)


@pytest.mark.asyncio
async def test_wrap_handler_turns_system_exit_in_coroutine_into_failure():
    async def leave(_):
        sys.exit(3)

    with pytest.raises(RuntimeError, match=r"the handler raised SystemExit\(3\)"):
        await result_of(leave)


@pytest.mark.asyncio
async def test_daemon_threads_are_reused_and_bounded_by_concurrency():
    threads = DaemonThreads()
    seen: set[int] = set()
    for _ in range(20):
        seen.add(await threads.start(threading.get_ident))
    assert len(seen) == 1
    meeting = threading.Barrier(3)

    def meet() -> None:
        seen.add(threading.get_ident())
        meeting.wait()

    for _ in range(5):
        await asyncio.gather(*(threads.start(meet) for _ in range(3)))
    assert len(seen) == 3
    threads.stop()


@pytest.mark.asyncio
async def test_daemon_threads_queue_work_when_no_thread_can_start(
    monkeypatch,
):
    threads = DaemonThreads()
    monkeypatch.setattr(threading.Thread, "start", refuse_thread)
    first = await threads.start(threading.get_ident)
    seen = await asyncio.gather(*(threads.start(threading.get_ident) for _ in range(3)))
    assert set(seen) == {first}
    threads.stop()


@pytest.mark.asyncio
async def test_daemon_threads_start_nothing_after_stop(monkeypatch):
    threads, hangs, may_end = DaemonThreads(), threading.Event(), threading.Event()
    begun: list[int] = []

    def hang() -> None:
        hangs.set()
        may_end.wait(30)

    thread = await threads.start(threading.current_thread)
    threads.start(hang)
    assert hangs.wait(30)
    monkeypatch.setattr(threading.Thread, "start", refuse_thread)
    threads.start(lambda: begun.append(1))
    threads.stop()
    may_end.set()
    thread.join(30)
    assert not thread.is_alive()
    assert not begun


@pytest.mark.asyncio
async def test_wrap_handler_propagates_contextvars_to_thread():
    variable = contextvars.ContextVar("variable", default="")
    variable.set("said")
    assert await result_of(lambda _: variable.get()) == "said"


def test_daemon_threads_can_outlive_event_loop():
    begun, go_on, over = threading.Event(), threading.Event(), threading.Event()

    def work() -> None:
        begun.set()
        go_on.wait(30)
        over.set()

    async def main() -> None:
        threads = DaemonThreads()
        threads.start(work)
        assert begun.wait(30)
        threads.stop()

    asyncio.run(main())
    go_on.set()
    assert over.wait(30)


def test_context_lost_wakes_waiting_thread():
    context = Context(TASK)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(context.lost.wait, 10)
        channel_of(context).stop()
        assert waiting.result()


@pytest.mark.slow
def test_context_wait_always_honors_timeout():
    """In CPython 3.11.7 and 3.12.1, ``SimpleQueue.get`` now and then misses its timeout (``_queuemodule.c``)."""
    context = Context(TASK)
    with ThreadPoolExecutor(1) as pool:
        waits = pool.submit(lambda: any(context.lost.wait(0.000_001) for _ in range(10_000)))
        try:
            assert waits.result(WAIT_TIMEOUT_S) is False
        finally:
            channel_of(context).stop()


def interrupted_at(step: int, function: Callable[[], object]) -> bool:
    """Interrupt a function in a thread at one of its lines, calls and returns. Return whether it has that many."""
    steps, has_come = itertools.count(), threading.Event()

    def trace(_frame, _event, _argument):
        if next(steps) == step:
            has_come.set()
            raise FunctionStopped
        return trace

    def run() -> None:
        with contextlib.suppress(FunctionStopped):
            sys.settrace(trace)
            function()
            sys.settrace(None)

    thread = threading.Thread(target=run, daemon=True)
    gc.disable()  # otherwise the thread could free what other tests have left, and be interrupted there
    try:
        thread.start()
        thread.join(WAIT_TIMEOUT_S)
    finally:
        gc.enable()
    assert not thread.is_alive()
    return has_come.is_set()


def test_interruptible_call_leaves_tracing_functional():
    call, has_begun = InterruptibleCall(), threading.Event()

    def compute() -> None:
        has_begun.set()
        while True:
            pass

    with ThreadPoolExecutor(1) as pool:
        computing = pool.submit(call.run, compute)
        has_begun.wait()
        call.interrupt(TimeoutError())
        assert isinstance(computing.exception(), TimeoutError)
    assert not interrupted_at(1_000, lambda: None)


def tell(context: Context) -> None:
    channel_of(context).stop()


def test_context_lost_can_be_set_after_interrupt_at_any_point():
    for step in itertools.count():
        context = Context(TASK)
        was_interrupted = interrupted_at(step, lambda: context.lost.wait(0.000_001))  # noqa: B023 - called at once
        telling = threading.Thread(target=tell, args=(context,), daemon=True)
        telling.start()
        telling.join(WAIT_TIMEOUT_S)
        assert not telling.is_alive()
        assert context.lost.is_set()
        if not was_interrupted:
            break


@pytest.mark.asyncio
async def test_manual_clock_advance_waits_for_threaded_handlers():
    threads, may_end = DaemonThreads(), threading.Event()
    slow = threads.start(may_end.wait)
    threading.Timer(0.02, may_end.set).start()
    await ManualClock().advance(1)
    assert slow.done()
    threads.stop()


@pytest.mark.asyncio
async def test_manual_clock_advance_waits_for_consecutive_threaded_handlers():
    threads = DaemonThreads()

    async def work_in_turn() -> None:
        for _ in range(5):
            await threads.start(functools.partial(time.sleep, 0.01))

    working = asyncio.create_task(work_in_turn())
    await ManualClock().advance(0)
    assert working.done()
    threads.stop()


def test_interruptible_call_leaves_no_logging_lock_held() -> None:
    handler, call, has_lock = logging.StreamHandler(), InterruptibleCall(), threading.Event()

    def function() -> None:
        handler.acquire()
        has_lock.set()
        while True:
            pass

    with ThreadPoolExecutor() as others:
        running = others.submit(call.run, function)
        assert has_lock.wait(WAIT_TIMEOUT_S)
        call.interrupt(TimeoutError())
        assert isinstance(running.exception(WAIT_TIMEOUT_S), TimeoutError)
        assert handler.lock.acquire(blocking=False)


@pytest.mark.asyncio
async def test_wait_for_threads_reports_just_finished_handler_once():
    threads = DaemonThreads()
    await threads.start(lambda: None)  # as in the last turn of ``settle``: its commit has not begun
    assert [await wait_for_threads(0), await wait_for_threads(0)] == [True, False]
    threads.stop()
