"""A job never runs before the transaction that has enqueued its dependency has committed."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from inspect import isawaitable
from typing import Any

import asyncpg
import psycopg
import psycopg2
import pytest
import pytest_asyncio
import sqlalchemy
from django.conf import settings
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from tests.support.in_process.node import http_server, listening
from tests.support.in_process.services import started
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.orms import django_connections, url_of
from tests.support.waiting import until

import raftq
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.service.access.authentication import Authenticator

pytestmark = pytest.mark.asyncio


class Shop:
    """An app whose jobs depend on ``charge``. No history could tell that a charge has existed."""

    def __init__(self, url: str) -> None:
        self.app = app = raftq.App("/shop", url=url, timeout="3s")
        self.client = raftq.AsyncClient(url)

        @app.job(history=False, keep="1h")
        def charge() -> None: ...

        @app.job
        def ship() -> None: ...

        @app.job
        def bill(paid: raftq.Job[None]) -> None: ...

        @app.workflow
        def deliver(flow: raftq.Flow) -> None: ...

        self.charge, self.ship, self.bill, self.deliver = charge, ship, bill, deliver

    async def states(self, function: Any) -> list[str]:
        return [task.state for task in await self.client.tasks(function.queue)]


@pytest_asyncio.fixture
async def shop(database: Database, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setenv("RAFTQ_POSTGRES_SCHEMA", database.schema)
    async with started(postgres_backend(database)) as service:
        server = http_server(Authenticator(service, None))
        async with listening(server):
            shop = Shop(f"http://127.0.0.1:{server.address[1]}")
            async with shop.client:
                yield shop
            await asyncio.to_thread(shop.app.client.close)


async def done(call: Callable[[], Any]) -> None:
    if isawaitable(result := call()):
        await result


# Each driver yields its connection in a transaction, and the functions that commit and roll back.


@asynccontextmanager
async def with_dbapi(connect: Any, database: Database) -> AsyncIterator[Any]:
    with closing(connect(database.dsn)) as conn:
        yield conn, conn.commit, conn.rollback


@asynccontextmanager
async def with_async_psycopg(database: Database) -> AsyncIterator[Any]:
    async with await psycopg.AsyncConnection.connect(database.dsn) as conn:
        yield conn, conn.commit, conn.rollback


@asynccontextmanager
async def with_asyncpg(database: Database) -> AsyncIterator[Any]:
    conn = await asyncpg.connect(database.dsn)
    await conn.execute("BEGIN")
    yield conn, partial(conn.execute, "COMMIT; BEGIN"), partial(conn.execute, "ROLLBACK; BEGIN")
    await conn.close()


@asynccontextmanager
async def with_sqlalchemy(driver: str, database: Database) -> AsyncIterator[Any]:
    engine = sqlalchemy.create_engine(url_of(database, driver), poolclass=sqlalchemy.NullPool)
    with Session(engine) as session:
        yield session, session.commit, session.rollback


@asynccontextmanager
async def with_async_sqlalchemy(driver: str, database: Database) -> AsyncIterator[Any]:
    engine = create_async_engine(url_of(database, driver), poolclass=sqlalchemy.NullPool)
    async with AsyncSession(engine) as session:
        yield session, session.commit, session.rollback


@asynccontextmanager
async def with_django(database: Database) -> AsyncIterator[Any]:
    if not settings.configured:
        settings.configure()
    with closing(django_connections(database)["default"]) as conn:
        conn.set_autocommit(False)
        yield conn, conn.commit, conn.rollback


DRIVERS = {
    "django": with_django,
    "psycopg": partial(with_dbapi, psycopg.connect),
    "psycopg2": partial(with_dbapi, psycopg2.connect),
    "psycopg-async": with_async_psycopg,
    "asyncpg": with_asyncpg,
    "sqlalchemy-psycopg": partial(with_sqlalchemy, "psycopg"),
    "sqlalchemy-psycopg2": partial(with_sqlalchemy, "psycopg2"),
    "sqlalchemy-asyncpg": partial(with_async_sqlalchemy, "asyncpg"),
    "sqlalchemy-psycopg-async": partial(with_async_sqlalchemy, "psycopg"),
}


@pytest.mark.parametrize("driver", DRIVERS)
async def test_enqueue_needs_a_committed_dependency(shop, database, driver, monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    async with DRIVERS[driver](database) as (conn, commit, rollback):
        charge = shop.charge.options(connection=conn)
        lost = await charge.aenqueue()
        with pytest.raises(raftq.MisuseError, match="has not committed"):
            await shop.ship.options(after=[lost]).aenqueue()
        await done(rollback)
        with pytest.raises(raftq.MisuseError, match="was rolled back"):
            await shop.ship.options(after=[lost]).aenqueue()
        paid = await charge.aenqueue()
        await done(commit)
        await charge.aenqueue()  # the next transaction is open
        await shop.ship.options(after=[paid]).aenqueue()
        await done(rollback)
    assert await shop.states(shop.ship) == ["blocked"]


def in_batch(shop: Shop, paid: raftq.Job[None]) -> None:
    with shop.app.batch():
        shop.ship.options(after=[paid]).enqueue()


@pytest.mark.parametrize("key", [None, "order-7"])
@pytest.mark.parametrize(
    ("name", "enqueue"),
    [
        ("ship", lambda shop, paid: shop.ship.options(after=[paid]).enqueue()),
        ("ship", in_batch),
        ("bill", lambda shop, paid: shop.bill.enqueue(paid)),
        ("deliver", lambda shop, paid: shop.deliver.options(after=[paid]).enqueue()),
    ],
)
async def test_enqueue_checks_each_kind_of_dependent(shop, database, name, enqueue, key):
    with psycopg.connect(database.dsn) as conn:
        paid = shop.charge.options(connection=conn, key=key).enqueue()
        with pytest.raises(raftq.MisuseError, match="has not committed"):
            await asyncio.to_thread(enqueue, shop, paid)
    await asyncio.to_thread(enqueue, shop, paid)
    assert await shop.states(getattr(shop, name)) == ["blocked"]


async def test_enqueue_accepts_a_dependency_that_has_left_no_trace(shop, database):
    with psycopg.connect(database.dsn, autocommit=True) as conn:
        paid = shop.charge.options(connection=conn).enqueue()
    await shop.client.delete(*await shop.client.tasks(shop.charge.queue))
    await shop.ship.options(after=[paid]).aenqueue()
    assert await shop.states(shop.ship) == ["waiting"]


async def test_enqueue_waits_until_a_committed_dependency_has_left_the_inbox(shop, database):
    with psycopg.connect(database.dsn) as conn:
        paid = shop.charge.options(connection=conn).enqueue()
        conn.commit()
        conn.execute(f"SELECT FROM {database.schema}.inbox FOR UPDATE")
        with pytest.raises(raftq.Unavailable, match="still wait in the database"):
            await shop.ship.options(after=[paid]).aenqueue()


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("commits", [False, True])
async def test_then_needs_a_dependency_that_has_committed_when_the_job_ends(
    shop, database, commits, is_batch
):
    ended = []

    def place(_orders: list[int]) -> None:
        with psycopg.connect(database.dsn) as conn:
            paid = shop.charge.options(connection=conn, delay="1h").enqueue()
            raftq.current_jobs()[0].then(shop.ship.options(after=[paid]))
            if not commits:
                conn.rollback()
        ended.append(True)

    if is_batch:
        await shop.app.batch_job(size=1, backoff="1h")(place).aenqueue(7)
    else:
        await shop.app.job(backoff="1h")(place).aenqueue([7])
    worker = shop.app.worker()
    running = asyncio.create_task(worker.serve())
    await until(lambda: ended)
    worker.stop()
    await running
    assert await shop.states(shop.ship) == ["blocked"] * commits
    failed = await shop.client.tasks("/shop/place")
    assert ["was rolled back" in task.err for task in failed] == [True] * (not commits)
