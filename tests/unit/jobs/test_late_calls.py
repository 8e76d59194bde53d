"""Calls from a task or thread that has a job's context, after the job's function has ended."""

import asyncio
import contextvars
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, crash, serving
from tests.support.waiting import until

from raftq import (
    App,
    Flow,
    MisuseError,
    Modification,
    Reject,
    Snooze,
    current_job,
    current_jobs,
    current_step,
)
from raftq.jobs.run_state import FinalCommitSize
from raftq.testing import InMemoryApp
from raftq.worker.calls.handlers import HandlerChannel
from raftq.worker.worker import control_of


def define(app: App, kind: str, body: Any, **options: Any) -> Any:
    """Return a job function of this kind that calls ``body`` with its argument."""

    def job(page: int) -> None:
        body(page)

    async def async_job(page: int) -> None:
        body(page)

    def batch(pages: list[int]) -> None:
        body(*pages)

    async def async_batch(pages: list[int]) -> None:
        body(*pages)

    decorator = partial(app.batch_job, size=1) if "batch" in kind else app.job
    functions = {it.__name__: it for it in (job, async_job, batch, async_batch)}
    return decorator(**options)(functions[kind])


each_kind = pytest.mark.parametrize("kind", ["job", "async_job", "batch", "async_batch"])


def assert_commit_is_closed(context: contextvars.Context, function: Any) -> None:
    (job,) = context.run(current_jobs)
    for call in (
        lambda: job.then(function, 3),
        lambda: job.modify_on_success(Modification()),
    ):
        with pytest.raises(MisuseError, match="is too late"):
            call()
    job.progress = 3  # a thread that reports progress must not fail whenever its job ends


def assert_output_is_closed(context: contextvars.Context) -> None:
    (job,) = context.run(current_jobs)
    with pytest.raises(MisuseError, match="is too late"):
        job.emit(3)


def assert_key_is_refused(context: contextvars.Context, function: Any) -> None:
    for replace in (False, True):
        with pytest.raises(MisuseError, match="is too late"):
            context.run(function.options(key="k", replace=replace).enqueue, 2)
    assert context.run(function.options(key="other", delay="1h").enqueue, 2).is_new


@each_kind
@pytest.mark.parametrize("is_inline", [False, True])
def test_late_enqueue_of_own_key_is_ordinary_after_success(kind: str, is_inline: bool) -> None:
    app, contexts = App("/wiki"), {}
    index = define(app, kind, lambda page: contexts.update({page: contextvars.copy_context()}))
    with app.inline() if is_inline else InMemoryApp(app) as jobs:
        advance = (lambda _: None) if is_inline else jobs.advance
        index.options(key="k").enqueue(1)
        advance("1m")
        assert_commit_is_closed(contexts[1], index)
        assert_output_is_closed(contexts[1])
        assert contexts[1].run(index.options(key="k").enqueue, 2).is_new
        advance("1m")
    assert list(contexts) == [1, 2]


@each_kind
@pytest.mark.parametrize(
    ("error", "state"),
    [(OSError(), "retrying"), (Reject("no"), "failed"), (Snooze("1h"), "scheduled")],
)
def test_late_call_leaves_job_alone_that_has_raised(
    kind: str, error: Exception, state: str
) -> None:
    app, contexts = App("/wiki"), []

    def fail(_page: int) -> None:
        contexts.append(contextvars.copy_context())
        raise error

    index = define(app, kind, fail, backoff=["1h"])
    with InMemoryApp(app) as jobs:
        job = index.options(key="k").enqueue(1)
        jobs.advance("1m")
        assert_commit_is_closed(contexts[0], index)
        assert_output_is_closed(contexts[0])
        assert_key_is_refused(contexts[0], index)
        assert job.status().state == state


@pytest.mark.asyncio
@pytest.mark.usefixtures("waiting_threads")
@pytest.mark.parametrize("end", ["cancellation", "timeout", "lost lease", "shutdown", "crash"])
@pytest.mark.real_time
async def test_late_call_is_refused_in_thread_of_interrupted_job(app, client, other, clock, end):
    started, interrupted, checked = threading.Event(), threading.Event(), Future()

    def go_on() -> None:
        started.set()
        interrupted.wait(WAIT_TIMEOUT_S)
        try:
            assert_commit_is_closed(contextvars.copy_context(), poll)
            assert_key_is_refused(contextvars.copy_context(), poll)
            checked.set_result(contextvars.copy_context())
        except BaseException as error:  # noqa: BLE001 - the test raises it
            checked.set_exception(error)

    @app.job(timeout="10m", backoff=["1h"])
    async def poll(_page: int) -> None:
        try:
            await asyncio.to_thread(go_on)
        finally:
            asyncio.get_running_loop().call_soon(interrupted.set)

    worker = app.worker(client=client)
    async with serving(worker):
        job = await poll.options(key="k").aenqueue(1)
        await until(started.is_set)
        if end == "cancellation":
            await job.acancel()
        elif end == "lost lease":
            control_of(worker).active_runs[0].lease.end("lost")
        elif end == "shutdown":
            worker.stop_now()
        elif end == "crash":
            crash(worker)
        await clock.advance(600_000 if end == "timeout" else 30_000)
        context = await asyncio.wrap_future(checked)
        await until(lambda: not control_of(worker).active_runs)
        assert_output_is_closed(context)


def test_late_call_is_refused_after_refused_commit() -> None:
    app, contexts = App("/wiki"), []

    @app.job(backoff=["1h"])
    def index(_page: int) -> None:
        contexts.append(contextvars.copy_context())
        current_job().modify_on_success(Modification(depends=[deleted]))

    with InMemoryApp(app) as jobs:
        deleted = app.client.put("/other")
        app.client.delete(deleted)
        index.options(key="k").enqueue(1)
        jobs.advance()
        assert_key_is_refused(contexts[0], index)


def test_enqueue_of_own_key_between_return_and_commit_is_refused() -> None:
    app, tasks = App("/wiki"), []

    @app.job
    async def index(page: int) -> None:
        tasks.append(asyncio.create_task(index.options(key=current_job().key).aenqueue(page + 1)))

    with InMemoryApp(app) as jobs:
        index.options(key="k").enqueue(1)
        jobs.advance()
    assert [type(task.exception()) for task in tasks] == [MisuseError]


@pytest.mark.parametrize("kind", ["job", "batch"])
@pytest.mark.parametrize("chunks", [["a"], ["a", "b", "c"]])
def test_emit_in_callback_scheduled_before_return_is_stored(kind: str, chunks: list[str]) -> None:
    """Libraries that stream tokens call back in this way, and the job returns after the last token."""
    app = App("/wiki")

    async def answer(_pages: list[int]) -> None:
        (job,) = current_jobs()
        for chunk in chunks:
            await asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(job.emit, chunk)

    function = app.job(answer) if kind == "job" else app.batch_job(size=1)(answer)
    with InMemoryApp(app) as jobs:
        job = function.enqueue([1] if kind == "job" else 1)
        jobs.advance("1m")
        assert [event.value for event in job.stream() if event.type == "chunk"] == chunks


def test_emit_in_callback_scheduled_before_step_returns_is_stored() -> None:
    app = App("/wiki")

    async def answer() -> None:
        asyncio.get_running_loop().call_soon(current_step().emit, "a")

    @app.workflow
    def ask(flow: Flow) -> None:
        flow.step(answer)

    with InMemoryApp(app) as jobs:
        workflow = ask.enqueue()
        jobs.advance("1m")
        assert [event.value for event in workflow.stream() if event.type == "chunk"] == ["a"]


@pytest.mark.parametrize(
    ("call", "owner", "paused"),
    [
        (lambda job, function: job.then(function, 2), FinalCommitSize, "add"),
        (lambda job, _: job.modify_on_success(Modification()), FinalCommitSize, "add"),
        (lambda job, _: job.emit(2), HandlerChannel, "stream_writer"),
    ],
    ids=["then", "modify_on_success", "emit"],
)
@pytest.mark.asyncio
@pytest.mark.real_time
async def test_call_that_overlaps_end_of_function_raises(
    app, client, clock, monkeypatch, call, owner, paused
):
    calls = []
    entered, ended, original = threading.Event(), threading.Event(), getattr(owner, paused)

    def pause(*arguments: object) -> object:
        entered.set()
        ended.wait(WAIT_TIMEOUT_S)
        return original(*arguments)

    @app.job
    def index(_page: int) -> None:
        calls.append(thread.submit(call, current_job(), index))
        entered.wait(WAIT_TIMEOUT_S)

    monkeypatch.setattr(owner, paused, pause)
    await index.aenqueue(1)
    worker = app.worker(client=client)
    with ThreadPoolExecutor(1) as thread:
        async with serving(worker):
            await until(lambda: worker.stats.done)
            ended.set()
            with pytest.raises(MisuseError, match="may be too late"):
                await asyncio.wrap_future(calls[0])
            await clock.advance(1_000)  # for the stream that a late chunk has opened


@pytest.mark.parametrize("end", ["sleep", "failure", "cancellation", "success"])
def test_late_enqueue_from_step_cannot_replace_its_workflow(end: str) -> None:
    app, contexts = App("/wiki"), []

    def fetch() -> None:
        contexts.append(contextvars.copy_context())

    @app.workflow
    def crawl(flow: Flow) -> None:
        flow.step(fetch)
        if end == "failure":
            raise Reject("no")
        if end != "success":
            flow.sleep("1d")

    with InMemoryApp(app) as jobs:
        workflow = crawl.options(key="k").enqueue()
        jobs.advance()
        if end == "cancellation":
            workflow.cancel()
        jobs.advance("1h")
        with pytest.raises(MisuseError, match="its own workflow"):
            contexts[0].run(crawl.options(key="k", replace=True).enqueue)
