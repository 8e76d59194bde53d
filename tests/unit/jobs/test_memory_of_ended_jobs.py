"""A run that has ended releases its arguments and local variables, which can be very large."""

import gc
import logging
import weakref
from collections.abc import Iterator

import pytest
from tests.support.client.workers import serving
from tests.support.waiting import until

from raftq import App, CurrentJob, Reject, Task, current_job
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue

clock = ManualClock()
queue = MemoryQueue(clock=clock)
alive: "weakref.WeakSet[Rows]" = weakref.WeakSet()

begun: list[str] = []


class Rows:
    """What a job has read from a database."""


def work(how: str) -> None:
    rows = Rows()
    alive.add(rows)
    begun.append(how)
    if how == "rejects":
        raise Reject("no such month")
    if how == "takes too long":
        while True:
            pass
    raise ValueError(how)


@pytest.fixture
def nothing_collects(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Leave everything to reference counts: Python's next collection may come after the memory is used up."""
    monkeypatch.setattr("raftq.testing.clock.THREADS_S", 0.0)
    logging.disable()  # pytest keeps the exceptions of all records
    gc.collect()
    gc.disable()
    yield
    gc.enable()
    logging.disable(logging.NOTSET)


@pytest.mark.asyncio
@pytest.mark.usefixtures("nothing_collects")
@pytest.mark.parametrize(
    "how",
    ["raises", "rejects", "takes too long", "raises in async def"],
)
@pytest.mark.slow
@pytest.mark.real_time
async def test_failed_run_frees_locals_immediately(how: str) -> None:
    app = App("/shop", queue.client())

    @app.job(attempts=1, timeout="1s" if how == "takes too long" else None)
    def report() -> None:
        work(how)

    @app.job(attempts=2)
    async def async_report() -> None:
        work(how)

    @app.middleware
    def around(_job: object) -> Iterator[None]:
        yield

    async with queue.async_client() as client:
        worker = app.worker(client=client)
        async with serving(worker):
            await (async_report if "async" in how else report).aenqueue()
            await until(lambda: how in begun)
            await clock.advance(2_000)
            await until(lambda: worker.stats.moved or worker.stats.retried)
            # The thread lets go of the error after it has told the loop, which can be faster.
            await until(lambda: not alive)


@pytest.mark.usefixtures("nothing_collects")
@pytest.mark.parametrize("fails", [False, True])
def test_run_leaves_no_current_job_object_behind(fails: bool) -> None:
    app = App("/shop")

    @app.job(attempts=1, keep="1h")
    async def report() -> None:
        if fails:
            work("raises")

    before = {id(each) for each in gc.get_objects() if type(each) is CurrentJob}
    with InMemoryApp(app) as jobs:
        report.enqueue()
        jobs.advance()
    assert not alive
    assert {id(each) for each in gc.get_objects() if type(each) is CurrentJob} <= before


def emitting(text: str) -> None:
    current_job().emit(text)


def with_step(flow, text: str) -> None:
    flow.step(len, text)


async def with_async_step(flow, text: str) -> None:
    await flow.step(len, text)


@pytest.mark.usefixtures("nothing_collects")
def test_finished_run_leaves_no_task_with_its_value_behind() -> None:
    app = App("/archive")
    functions = [app.job(emitting), app.workflow(with_step), app.workflow(with_async_step)]
    with InMemoryApp(app) as jobs:
        for function in functions:
            function.enqueue("a document")
        jobs.advance()
    tasks = [it for it in gc.get_objects() if type(it) is Task and it.queue.startswith("/archive")]
    assert [(it.queue, it.value) for it in tasks if it.value_json] == []
