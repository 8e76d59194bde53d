"""Each task has its own context variables and Sentry scope, and the worker's log lines are attributed to it."""

import asyncio
import logging
import sys
import threading
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Self

import pytest
from tests.support.client.workers import serving
from tests.support.waiting import until

import raftq
from raftq import App
from raftq.testing import ManualClock, MemoryQueue

pytestmark = pytest.mark.real_time

user: ContextVar[str] = ContextVar("user", default="nobody")


class Scope:
    """Stores its data like Sentry's scope: in one object, which a copied context shares."""

    current: ContextVar["Scope"] = ContextVar("scope")

    def __init__(self, user: str = "nobody") -> None:
        self.user = user

    def fork(self) -> "Scope":
        return Scope(self.user)

    def clear_breadcrumbs(self) -> None: ...

    @classmethod
    def get_isolation_scope(cls) -> "Scope":
        return cls.current.get()

    @classmethod
    def set_isolation_scope(cls, scope: Self) -> None:
        cls.current.set(scope)

    get_current_scope = get_isolation_scope
    set_current_scope = set_isolation_scope


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> list[Any]:
    """Return the worker's log lines about tasks, each with the context in which it was logged."""
    sentry = SimpleNamespace(is_initialized=lambda: True, Scope=Scope)
    monkeypatch.setitem(sys.modules, "sentry_sdk", sentry)
    Scope.current.set(Scope())
    seen = list[Any]()

    def look(record: logging.LogRecord) -> bool:
        if hasattr(record, "task"):
            seen.append((record.getMessage(), user.get(), Scope.current.get().user, record))
        return True

    monkeypatch.setattr(caplog.handler, "filters", [look])  # the handler outlives the test
    caplog.set_level(logging.INFO, "raftq.worker")
    return seen


def say(name: str) -> None:
    user.set(name)
    Scope.get_isolation_scope().user = name


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_worker_logs_task_in_its_handlers_context(lines, kind) -> None:
    both = threading.Barrier(2)
    met = asyncio.Event()

    def handle(task: raftq.Task) -> None:
        say(task.value)
        both.wait(10)
        if task.value == "ada":
            raise raftq.Reject("no address of ada")

    async def handle_async(task: raftq.Task) -> None:
        say(task.value)
        if task.value == "bob":
            met.set()
        await met.wait()
        if task.value == "ada":
            raise raftq.Reject("no address of ada")

    async with MemoryQueue(clock=ManualClock()).async_client() as client:
        handler = handle if kind == "def" else handle_async
        worker = raftq.Worker(client, "/bills", handler=handler, concurrency=2)
        async with serving(worker):
            await client.put("/bills", "ada")
            await client.put("/bills", "bob")
            await until(lambda: worker.stats.moved and worker.stats.done)
    (failed,) = [line for line in lines if "failed permanently" in line[0]]
    (done,) = [line for line in lines if "done in" in line[0]]
    assert (failed[1:3], done[1:3]) == (("ada", "ada"), ("bob", "bob"))
    assert (failed[3].queue, failed[3].attempt, done[3].seconds) == ("/bills", 1, 0)
    assert (user.get(), Scope.current.get().user) == ("nobody", "nobody")


@pytest.mark.asyncio
async def test_worker_names_thread_or_coroutine_after_task() -> None:
    names = list[str]()

    def handle(_task: raftq.Task) -> None:
        names.append(threading.current_thread().name)

    async def handle_async(_task: raftq.Task) -> None:
        current = asyncio.current_task()
        assert current is not None
        names.append(current.get_name())

    async with MemoryQueue(clock=ManualClock()).async_client() as client:
        for handler in handle, handle_async:
            task = await client.put("/bills")
            worker = raftq.Worker(client, "/bills", handler=handler)
            async with serving(worker):
                await until(lambda worker=worker: worker.stats.done)
            assert names.pop() == f"/bills {task.id}"


@pytest.mark.asyncio
async def test_inline_job_runs_in_own_context() -> None:
    app = App("/shop")

    @app.job
    def bill(customer: str) -> None:
        user.set(customer)

    @app.job
    async def bill_async(customer: str) -> None:
        user.set(customer)

    with app.inline():
        await bill.aenqueue("ada")
        await bill_async.aenqueue("ada")
    assert user.get() == "nobody"
