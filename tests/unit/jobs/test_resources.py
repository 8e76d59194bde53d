"""Async resources, such as a connection pool or an HTTP session."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import ContextVar

import pytest

import raftq
from raftq import App
from raftq.testing import InMemoryApp

app = App("/resources")
seen: list[str] = []


@app.resource
async def pool() -> AsyncIterator[list[str]]:
    await asyncio.sleep(0)
    seen.append("opened")
    if seen == ["opened"]:
        raise ConnectionRefusedError
    yield seen
    await asyncio.sleep(0)
    closing = asyncio.current_task()
    assert closing is not None
    seen.append("closed" if not closing.cancelling() else "closed while cancelled")


@app.job
async def fetch(number: int) -> None:
    (await pool()).append(f"fetched {number}")


@app.job
def fetch_in_thread() -> None:
    pool()


def test_async_resource_is_shared_retried_and_closed_with_loop() -> None:
    with InMemoryApp(app) as jobs:
        fetch.enqueue(0)
        fetch.enqueue(0)
        jobs.advance("10s")
    assert seen == ["opened", "opened", "fetched 0", "fetched 0", "closed"]


def test_async_resource_is_rejected_in_sync_job() -> None:
    with (
        app.inline(),
        pytest.raises(raftq.MisuseError, match="only async def jobs can use"),
    ):
        fetch_in_thread.enqueue()


def test_resource_is_not_closed_by_forked_child(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    exit_hooks, closed = list[Callable[[], object]](), list[str]()
    monkeypatch.setattr("atexit.register", exit_hooks.append)

    @app.resource
    def connection() -> Iterator[None]:
        try:
            yield
        finally:
            closed.append("connection")

    connection()
    with monkeypatch.context() as child:
        child.setattr("os.getpid", lambda: 0)
        exit_hooks[0]()
    assert closed == []
    exit_hooks[0]()
    assert closed == ["connection"]


def test_resource_opens_without_the_context_of_its_first_job() -> None:
    shop, variable = App("/shop"), ContextVar("request", default="none")

    @shop.resource
    def connection() -> Iterator[str]:
        yield variable.get()

    @shop.resource
    async def session() -> AsyncIterator[str]:
        yield variable.get()

    @shop.job(keep="1h")
    async def flush() -> list[str]:
        variable.set("first")
        return [connection(), await session()]

    with InMemoryApp(shop) as jobs:
        job = flush.enqueue()
        jobs.advance()
        assert job.result() == ["none", "none"]
