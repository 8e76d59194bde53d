"""Listings that go on to the end of a queue, over every way to a cluster."""

from datetime import UTC, datetime

import pytest

from raftq import Insert, InvalidRequest, TooLarge
from raftq.client.async_client import calls_of


@pytest.mark.asyncio
async def test_page_reads_whole_queue_while_tasks_change(client, cluster):
    put = [task.id for task in await client.put_many(Insert("/a", number) for number in range(25))]
    (held,) = await client.claim("/a")
    read, cursor = [], "0"
    while cursor:
        page = await client.page("/a", cursor, limit=10)
        assert len(page.tasks) <= 10
        read += [task.id for task in page.tasks]
        cursor = page.next
        await client.release(held)
        (held,) = await client.claim("/a")
        await client.put("/b")
    assert sorted(read) == sorted(put)
    assert (await client.page("/none")).next == ""


@pytest.mark.asyncio
async def test_page_shrinks_when_values_exceed_response_limit(client, monkeypatch):
    await client.put_many(Insert("/a", number) for number in range(9))
    ask = calls_of(client).request

    async def ask_for_few(verb, document, *how):
        if document.limit > 2:
            raise TooLarge
        return await ask(verb, document, *how)

    monkeypatch.setattr(calls_of(client), "request", ask_for_few)
    page = await client.page("/a", limit=9)
    assert len(page.tasks) == 2
    assert page.next


@pytest.mark.parametrize(
    "filters",
    [
        {"group": "acme"},
        {"err": "oom"},
        {"error": "boom"},
        {"origin": "/a"},
        {"key_prefix": "order-"},
        {"text": "NEEDLE"},
    ],
    ids=str,
)
@pytest.mark.asyncio
async def test_page_selects_by_filter(client, filters):
    await client.dead_letter(await client.put("/b", "hay"), queue="/a/err")
    wanted = await client.put("/a", "needle", group="acme", key="order-1")
    await client.dead_letter(wanted, "boom")
    assert [task.id for task in (await client.page("/a/err", **filters)).tasks] == [wanted.id]


@pytest.mark.asyncio
async def test_page_takes_since_as_duration_or_datetime(client):
    await client.put("/a")
    assert len((await client.page("/a", since="1h")).tasks) == 1
    assert (await client.page("/a", since=datetime(2999, 1, 1, tzinfo=UTC))).tasks == []


@pytest.mark.parametrize("filters", [{"group": ""}, {"group": None}, {"err": ""}], ids=str)
@pytest.mark.asyncio
async def test_page_refuses_missing_filter_value(client, filters):
    with pytest.raises(InvalidRequest):
        await client.page("/a", **filters)
