"""On every way to a cluster, no list is cut without a sign, and no time in Unix seconds is accepted."""

from datetime import UTC, datetime

import pytest

from raftq import DocInsert, Insert, InvalidRequest, TooLarge
from raftq.client.async_client import calls_of
from raftq.wire import documents
from raftq.wire.docs import DocsReply, DocsRequest
from raftq.wire.documents import TasksReply, TasksRequest
from raftq.wire.jobs import BulkReply, DeleteTasksRequest
from raftq.wire.sizes import LARGE_BYTES

pytestmark = pytest.mark.asyncio

IDS = [f"t{number}" for number in range(101)]  # one more than the default limit of a request
SECONDS = 1_900_000_000
NAMES_THE_UNIT = "Unix seconds, but a time is in milliseconds"


async def test_tasks_and_docs_are_complete_or_marked(client, monkeypatch):
    await client.modify(
        inserts=[Insert("q", id=id_) for id_ in IDS],
        doc_inserts=[DocInsert("n", "k", id=id_) for id_ in IDS],
    )
    reply = calls_of(client).reply
    assert (await reply("tasks", TasksRequest(queue="q"), TasksReply)).more is True
    assert (await reply("docs", DocsRequest(namespace="n"), DocsReply)).more is True
    tasks = await reply("tasks", TasksRequest(id=IDS), TasksReply)
    docs = await reply("docs", DocsRequest(namespace="n", id=IDS), DocsReply)
    assert [it.id for it in tasks.tasks] == [it.id for it in docs.docs] == IDS
    assert not any([tasks.more, docs.more])
    assert len(await client.tasks("q")) == len(await client.docs.list("n")) == len(IDS)
    assert (await client.page("q", "", limit=2)).next

    monkeypatch.setattr(documents, "MAX_LISTED_ITEMS", 2)
    with pytest.raises(TooLarge, match="page"):
        await client.tasks("q")
    with pytest.raises(TooLarge, match="limit"):
        await client.docs.list("n")
    assert len(await client.tasks("q", limit=2)) == len(await client.docs.list("n", limit=2)) == 2


async def test_unix_seconds_are_rejected_and_change_nothing(client):
    task = await client.put("q")
    for value in (1, "x" * LARGE_BYTES):  # the node builds a large request in a thread
        with pytest.raises(InvalidRequest, match=NAMES_THE_UNIT):
            await client.put("q", value, at=SECONDS)
    with pytest.raises(InvalidRequest, match=NAMES_THE_UNIT):
        await client.modify(changes=[task.change(at=SECONDS)])
    request = DeleteTasksRequest(queue="q", since=SECONDS)
    with pytest.raises(InvalidRequest, match=NAMES_THE_UNIT):
        await calls_of(client).reply("delete_tasks", request, BulkReply)
    for since in (SECONDS + 0.5, str(SECONDS)):
        with pytest.raises(InvalidRequest, match="seconds ago"):
            await client.delete_tasks(queue="q", since=since)
    with pytest.raises(InvalidRequest, match="milliseconds"):
        await client.put("q", at=SECONDS + 0.5)
    assert [(it.id, it.version) for it in await client.tasks("q")] == [(task.id, 0)]


async def test_put_and_change_accept_a_datetime(client):
    task = await client.put("q", at=datetime.fromtimestamp(SECONDS, UTC))
    assert task.at == SECONDS * 1_000
    naive = datetime.fromtimestamp(SECONDS + 1)  # noqa: DTZ006 - local time
    assert (await client.modify(changes=[task.change(at=naive)])).changed[0].at == task.at + 1_000
