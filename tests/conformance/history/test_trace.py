"""``client.jobs.trace`` and the filter ``header``: on SQLite, on PostgreSQL, and through a shard."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from itertools import count
from typing import Any, Final

import pytest
import pytest_asyncio
from tests.support.in_process.services import other_shard, postgres, started, token
from tests.support.in_process.shard_pair import client_of

from raftq import AsyncClient, Insert, InvalidRequest
from raftq_cluster.backends.memory import MemoryBackend

pytestmark = pytest.mark.asyncio

ORDER: Final = {"order": "7"}
LONG: Final = "x" * 20  # the database compares only both ends of a long value
VALUES: Final = (
    *("", "1", "12", "123", "1_3", "1%", "1!", "a", "A", "a=b", "a=", " a"),
    *(
        '"',
        '\\"',
        "\\",
        "\n",
        "\0",
        "é",
        "É",
        "日本😀",
        "<a/b>",
        f"{LONG}1{LONG}",
        f"{LONG}2{LONG}",
    ),
)
STORES: Final = {
    "memory": lambda: started(MemoryBackend()),
    "shard": lambda: other_shard("shop"),
    "postgres": postgres,
}
each_store: Final = pytest.mark.parametrize("service", STORES, indirect=True)


@pytest_asyncio.fixture
async def service(request: pytest.FixtureRequest) -> AsyncIterator[Any]:
    async with STORES[getattr(request, "param", "memory")]() as service:
        yield service


@pytest_asyncio.fixture
async def client(service: Any) -> AsyncIterator[AsyncClient]:
    async with client_of(service) as client:
        for pattern in ("/shop/*", "/mail/*"):
            await client.configure(pattern, history="1d")
        yield client


async def put(client: AsyncClient, queue: str, id_: str, *, finish: bool = False) -> None:
    await client.put_many([Insert(queue, id=id_, headers=ORDER)])
    if finish:
        await client.delete(*await client.claim(queue))


async def traced(client: AsyncClient, **options: Any) -> list[tuple[str, str, str, str]]:
    found = await client.jobs.trace("order=7", **options)
    assert not found.more
    return [(it.id, it.queue, it.state, it.error) for it in found.jobs]


@each_store
async def test_header_filter_is_exact(client: AsyncClient) -> None:
    headers = [{"order": it} for it in VALUES] + [{"Order": "1"}, {'my"order': "1"}, {}]
    inserts = [Insert("/shop/a", at, headers=it) for at, it in enumerate(headers)]
    await client.delete(*await client.put_many(inserts))
    await client.put_many(inserts)
    for at, value in enumerate(VALUES):
        live = await client.jobs.list(header=f"order={value}")
        ended = await client.history.search(header=f"order={value}")
        assert [it.value for it in (*live.tasks, *ended.records)] == [at, at], value


@each_store
async def test_trace_lists_each_job_once_in_its_latest_state(client: AsyncClient) -> None:
    await put(client, "/mail/send", "a", finish=True)
    for queue, id_ in (("/shop/failed", "b"), ("/shop/requeued", "c"), ("/shop/twice", "d")):
        await put(client, queue, id_)
        await client.dead_letter(*await client.claim(queue), "OSError: down\nTraceback")
    await client.requeue("/shop/requeued")
    await client.requeue("/shop/twice")
    await client.delete(*await client.claim("/shop/twice"))
    await put(client, "plain", "e")
    await client.put_many([Insert("/shop/failed", headers={"order": "77"})])
    assert [it[:3] for it in await traced(client)] == [
        ("a", "/mail/send", "finished"),
        ("b", "/shop/failed", "failed"),
        ("c", "/shop/requeued", "waiting"),
        ("d", "/shop/twice", "finished"),
        ("e", "plain", "waiting"),
    ]
    assert await traced(client, path="/shop/failed") == [
        ("b", "/shop/failed", "failed", "OSError: down")
    ]


@each_store
async def test_trace_shows_keys_and_the_start_of_arguments(client: AsyncClient) -> None:
    values = {"short": {"n": 7}, "long": "é" * 9_000, "large": "x" * 100_000, "bytes": b"\xff"}
    inserts = [Insert("/shop/a", value, key=key, headers=ORDER) for key, value in values.items()]
    await client.delete(*await client.put_many(inserts))
    await client.put_many(inserts)
    jobs = (await client.jobs.trace("order=7")).jobs
    long, large = (f'"{character * 58}…' for character in "éx")
    expected = [("short", '{"n":7}'), ("long", long), ("large", large), ("bytes", "")]
    assert sorted((job.key, job.arguments) for job in jobs) == sorted(expected * 2)


@pytest.mark.parametrize("service", ["memory", "shard"], indirect=True)
async def test_trace_shows_only_readable_queues(service: Any, client: AsyncClient) -> None:
    for app in ("mail", "shop"):
        await put(client, f"/{app}/a", f"{app}-ended", finish=True)
        await put(client, f"/{app}/a", f"{app}-live")
    async with client_of(token(service, "team", "read:/mail/*")) as team:
        assert [it[0] for it in await traced(team)] == ["mail-ended", "mail-live"]


async def test_trace_since_leaves_out_only_ended_jobs(client: AsyncClient) -> None:
    await put(client, "/shop/a", "finished", finish=True)
    await put(client, "/shop/a", "failed")
    await client.dead_letter(*await client.claim("/shop/a"), "down")
    await put(client, "/shop/a", "live")
    assert [it[0] for it in await traced(client, since=datetime(2200, 1, 1, tzinfo=UTC))] == [
        "live"
    ]


async def test_trace_reads_all_pages_and_says_if_it_is_cut(client: AsyncClient) -> None:
    inserts = [Insert("/shop/a", headers=ORDER)] * 101
    await client.delete(*await client.put_many(inserts))
    await client.put_many(inserts)
    assert len(await traced(client, limit=202)) == 202
    found = await client.jobs.trace("order=7", limit=201)
    assert (len(found.jobs), found.more) == (201, True)


async def test_trace_says_if_it_runs_out_of_time(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(client, "/shop/a", "a")
    monkeypatch.setattr("raftq_cluster.apis.jobs.trace.monotonic", count(step=60).__next__)
    found = await client.jobs.trace("order=7")
    assert (found.jobs, found.more) == ([], True)


@pytest.mark.parametrize("header", ["", "order", "=7"])
async def test_trace_rejects_header_without_name_and_value(
    client: AsyncClient, header: str
) -> None:
    with pytest.raises(InvalidRequest, match="header"):
        await client.jobs.trace(header)
