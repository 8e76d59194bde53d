"""A function's record is for producers without the function. It overrides no code, and a stub does not replace it."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
import pytest_asyncio
from tests.support.client.workers import serving

import raftq
from raftq import App, AsyncClient, DocInsert, Insert
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue
from raftq.testing.clock import settle
from raftq.wire.durations import DAY_MS

RECORDS = "/shop/raftq-functions"
OPTIONS = {"keep_ms": 30 * DAY_MS, "expires_ms": 2_000}

clock = ManualClock()


@pytest_asyncio.fixture
async def client() -> AsyncIterator[AsyncClient]:
    async with MemoryQueue(clock=clock).async_client() as client:
        yield client


def worker(client: AsyncClient, **options: Any) -> raftq.Worker:
    """Make a worker for one declaration of ``train``."""
    app = App("/shop")
    app.job(name="train", **options)(lambda: None)
    app.job(name="other")(lambda: None)
    return app.worker(client=client)


async def record(client: AsyncClient) -> Any:
    (doc,) = await client.docs.list(RECORDS, key="train")
    return doc.value


def declare_older_code(app: App, *names: str) -> None:
    """Give the records the options of a release that is gone, as they are for some minutes after a deploy."""
    docs = [doc for doc in app.client.docs.list(RECORDS) if doc.key in names]
    versions = {"seen": ["", "older"], "current": "older"}
    changes = [doc.change(value=doc.value | OPTIONS | {"versions": versions}) for doc in docs]
    app.client.modify(doc_changes=changes)


@pytest.mark.parametrize("way", ["enqueue", "batch", "follow-up", "child", "workflow", "signal"])
def test_removed_expires_does_not_apply_to_new_jobs(way: str) -> None:
    app = App("/shop")
    mail = app.job(name="mail")(lambda: None)
    order = app.workflow(name="order")(lambda _flow: None)

    @app.job
    def first() -> None:
        raftq.current_job().then(mail)

    @app.workflow
    async def parent(flow: raftq.AsyncFlow) -> None:
        await flow.child(mail)

    def batch() -> None:
        with app.batch():
            mail.enqueue()

    ways: dict[str, Callable[[], object]] = {
        "enqueue": mail.enqueue,
        "batch": batch,
        "follow-up": first.enqueue,
        "child": parent.enqueue,
        "workflow": order.enqueue,
        "signal": lambda: order.options(key="k").with_start().send("go"),
    }
    with InMemoryApp(app) as memory:
        memory.advance(0)
        declare_older_code(app, "mail", "order")
        for function in (mail, order):
            app.client.configure(function.queue, paused=True)
        ways[way]()
        memory.advance(4)
        (task,) = [*app.client.tasks(mail.queue), *app.client.tasks(order.queue)]
        assert task.expires_ms == 0


def test_removed_keep_does_not_hold_the_key_of_a_new_job() -> None:
    app = App("/shop")
    sync = app.job(name="sync")(object)  # its result cannot be stored
    with InMemoryApp(app) as memory:
        memory.advance(0)
        declare_older_code(app, "sync")
        sync.options(key="k").enqueue()
        memory.advance(0)
        assert [queue.name for queue in app.client.queues(prefix=sync.queue) if queue.tasks] == []
        assert sync.options(key="k").enqueue().is_new


def test_removed_keep_does_not_apply_when_another_program_completes_the_job() -> None:
    with MemoryQueue(clock=clock).client() as client:
        client.modify(doc_inserts=[DocInsert(RECORDS, "train", OPTIONS | {"external": True})])
        App("/shop", client).job(name="train", external=True)(lambda: None).enqueue()
        (task,) = client.claim("/shop/train")
        client.modify(changes=[raftq.Change(id=task.id, version=task.version, complete=True)])
        assert client.tasks(id=task.id) == []


@pytest.mark.parametrize(("external", "expected"), [(False, OPTIONS), (True, {})])
def test_stub_takes_options_only_from_record_of_implementation(
    external: bool, expected: dict[str, int]
) -> None:
    with MemoryQueue(clock=clock).client() as client:
        client.modify(doc_inserts=[DocInsert(RECORDS, "train", OPTIONS | {"external": external})])
        stub = App("/shop", client).job(name="train", external=True)(lambda: None)
        by_stub = client.task(stub.enqueue().id)
        (plain,) = client.modify(inserts=[Insert(stub.queue)]).inserted
    for task, options in ((by_stub, expected), (plain, OPTIONS)):
        assert {it: getattr(task, it) for it in OPTIONS if getattr(task, it)} == options


@pytest.mark.asyncio
@pytest.mark.parametrize("options", [{}, {"schedule": "1d"}, {"keep": "1h", "schedule": "1d"}])
@pytest.mark.parametrize("is_stub_first", [False, True])
async def test_stub_does_not_replace_record_of_implementation(
    client: AsyncClient, options: dict[str, str], is_stub_first: bool
) -> None:
    workers = [worker(client, **options), worker(client, keep="2h", external=True)]
    first, second = reversed(workers) if is_stub_first else workers
    async with serving(first), serving(second):
        declared = await record(client)
        assert declared.get("keep_ms") == (3_600_000 if "keep" in options else None)
        for _ in range(6):
            clock.jump(60_000)
            await settle()
        assert await record(client) == declared
        schedules = await client.schedules.list()
        assert len(schedules) == ("schedule" in options)


@pytest.mark.asyncio
async def test_stub_warns_that_its_schedule_is_not_stored(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(worker(client)):
        pass
    async with serving(worker(client, schedule="1d", external=True)):
        (doc,) = await client.docs.list(RECORDS, key="train")
        assert f"raftq doc rm {RECORDS} {doc.id}" in caplog.text
        await client.modify(doc_deletes=[doc])
        clock.jump(60_000)
        await settle()
        assert (await record(client))["external"]


@pytest.mark.asyncio
async def test_worker_keeps_fields_of_record_that_it_does_not_know(client: AsyncClient) -> None:
    async with serving(worker(client, expires="1h")):
        (doc,) = await client.docs.list(RECORDS, key="train")
    later = doc.value | {"later": [1], "versions": doc.value["versions"] | {"later": 2}}
    await client.modify(doc_changes=[doc.change(value=later)])
    async with serving(worker(client, keep="1h")):
        value = await record(client)
    assert (value["later"], value["versions"]["later"]) == ([1], 2)
    assert (value["keep_ms"], value.get("expires_ms")) == (3_600_000, None)
