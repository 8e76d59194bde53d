"""Finished work is not repeated because of what the function has returned, and an ``async def`` is always awaited."""

import asyncio
import functools
from collections.abc import Callable
from typing import Any

import pytest

import raftq
from raftq import App, Worker
from raftq.testing import InMemoryApp
from raftq.worker.worker import control_of


class Row:
    """A complete value that is also awaitable, like a row of some ORMs."""

    def __await__(self):
        yield from ()
        return self


async def never(_error: object) -> bool:
    return False


async def letters():
    yield "a"


RESULTS: dict[str, Callable[[], object]] = {
    "row": Row,
    "generator": lambda: (letter for letter in "ab"),
    "async generator": letters,
}


@pytest.fixture
def app():
    return App("/shop")


@pytest.fixture
def jobs(app, caplog):
    caplog.set_level("CRITICAL", "raftq")
    with InMemoryApp(app) as jobs:
        yield jobs


def returning(make: Callable[[], object], is_async: bool) -> tuple[Any, list[object]]:
    """Return a function that returns ``make()``, and the list of its runs."""
    runs = list[object]()

    def work(items: Any) -> Any:
        runs.append(items)
        return make()

    async def awork(items: Any) -> Any:
        return work(items)

    return awork if is_async else work, runs


def passes_on(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: object) -> object:
        return function(*args)

    return call


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("kind", RESULTS)
@pytest.mark.parametrize("way", ["job", "kept job", "batch", "item", "step", "workflow"])
def test_function_runs_once_whatever_it_returns(app, jobs, way, kind, is_async):
    make = RESULTS[kind]
    work, runs = returning((lambda: [make()]) if way == "item" else make, is_async)
    function = {
        "job": lambda: app.job(work),
        "kept job": lambda: app.job(keep="1h")(work),
        "batch": lambda: app.batch_job(size=2)(work),
        "item": lambda: app.batch_job(size=2, keep="1h")(work),
        "step": lambda: app.workflow(name="order")(lambda flow: flow.step(work, 1)),
        "workflow": lambda: app.workflow(work),
    }[way]()
    function.enqueue(*([] if way in ("step", "workflow") else [1]))
    jobs.advance("1m")
    assert len(runs) == 1
    is_dropped = (way, kind) == ("job", "row")  # without ``keep``, any value will do
    assert len(app.client.tasks(function.dead_letter_queue)) == (not is_dropped)


def test_inline_job_that_returns_a_coroutine_runs_once(app):
    work, runs = returning(lambda: never(None), is_async=True)
    with app.inline(), pytest.raises(raftq.Reject, match="returned a coroutine"):
        app.job(work).enqueue(1)
    assert runs == [1]


def test_strict_batch_does_not_repeat_the_jobs_after_an_unstorable_result(app, jobs):
    work, runs = returning(lambda: [object(), 2], is_async=False)
    function = app.batch_job(size=2, keep="1h", order="strict", per_group=True)(work)
    handles = [function.options(group="a").enqueue(item) for item in (1, 2)]
    jobs.advance("1m")
    assert runs == [[1, 2]]
    assert [job.status().state for job in handles] == ["failed", "finished"]


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("is_inline", [False, True])
def test_async_job_below_a_plain_decorator_runs_inside_all_middlewares(app, is_batch, is_inline):
    seen = []

    @app.middleware
    def outer(_job):
        seen.append("def")
        yield

    @app.middleware
    async def inner(_job):
        seen.append("async def")
        yield

    @(app.batch_job(size=1, keep="1h") if is_batch else app.job(keep="1h"))
    @passes_on
    async def echo(value: Any) -> Any:
        await asyncio.sleep(0)
        seen.append(len(raftq.current_jobs()))
        return value

    with app.inline() if is_inline else InMemoryApp(app) as jobs:
        job = echo.enqueue(7)
        if not is_inline:
            jobs.advance()
        assert job.result() == 7
    assert seen == ["def", "async def", 1]


def test_async_def_is_refused_where_nothing_awaits_it(app, jobs):
    client = app.client
    for use in (
        lambda: app.job(retry_if=never)(returning(int, False)[0]),
        lambda: app.workflow(retry_if=functools.partial(never))(returning(int, False)[0]),
        lambda: app.headers(type("Hook", (), {"__call__": never})()),
        lambda: Worker(client, "q", dead_letter_queue=never),  # type: ignore[arg-type]
        *(
            functools.partial(control_of(Worker(client, "q")).handle, "q", print, **{name: never})
            for name in ("retry_if", "failed_header", "failed_result")
        ),
    ):
        with pytest.raises(TypeError, match="takes a def, not an async def"):
            use()
    order = app.workflow(name="order")(lambda flow: flow.options(retry_if=never).step(int))
    workflow = order.enqueue()
    jobs.advance()
    assert "retry_if= takes a def" in workflow.status().error


def test_retry_if_that_returns_a_coroutine_is_no_yes(app, jobs):
    work, runs = returning(lambda: 1 / 0, is_async=False)
    job = app.job(retry_if=passes_on(never))(work).enqueue(1)
    jobs.advance("1m")
    assert runs == [1]
    assert "retry_if= takes a def" in job.status().error
