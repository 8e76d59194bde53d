"""Every verb with a ``limit`` says when it has cut its list, also through shards."""

from contextlib import asynccontextmanager

import pytest
from tests.support.in_process.shard_pair import client_of, joined_shards

from raftq import DocInsert, Insert, TooLarge
from raftq.client.apis import diagnostics, groups
from raftq.client.async_client import calls_of
from raftq.wire import documents
from raftq.wire.verbs import SPECS

pytestmark = pytest.mark.asyncio

# For each verb whose reply has ``more``: the fields of a request that matches three items, and the name of their list.
LISTS = {
    "tasks": ({"queue": "/mail/a"}, "tasks"),
    "docs": ({"namespace": "/mail/a"}, "docs"),
    "groups": ({"queue": "/mail/a"}, "groups"),
    "queues": ({"exact": ["/mail/a", "/mail/b", "/shop/a"]}, "queues"),
    "job_counts": ({"exact": ["/mail/a", "/mail/b", "/shop/a"]}, "functions"),
    "trace": ({"header": "group=x"}, "jobs"),
    "topics": ({}, "topics"),
    "namespaces": ({"prefix": ["/mail/", "/shop/"]}, "namespaces"),
    "failures": ({}, "failures"),
    "durations": ({}, "queues"),
    "bottlenecks": ({"exact": ["/mail/a", "/mail/b", "/shop/a"]}, "bottlenecks"),
}
QUEUES = ("/mail/a", "/mail/b", "/shop/a")


async def fill(client):
    """Give each of ``QUEUES`` a failed task, and three ready tasks and docs, and a topic."""
    for queue in QUEUES:
        await client.subscriptions.add(f"{queue}/raftq-topics/t", queue)
        await client.put(queue)
        (task,) = await client.claim(queue)
        await client.dead_letter(task, "boom")
        await client.modify(
            inserts=[Insert(queue, group=name, headers={"group": name}) for name in "xyz"],
            doc_inserts=[DocInsert(queue, name) for name in "xyz"],
        )


@asynccontextmanager
async def sharded_client():
    async with joined_shards(mail="mail") as shards, client_of(shards["main"]) as client:
        yield client


async def check_more(client, name):
    spec, (fields, items) = SPECS[name], LISTS[name]
    whole = 6 if name == "job_counts" else 3  # its limit counts the dead-letter queues too
    for limit in (1, 2, whole):
        reply = await calls_of(client).reply(name, spec.request(**fields, limit=limit), spec.reply)
        count = len(getattr(reply, items))
        assert (count <= limit, count < 3, reply.more is True) == (True, *[limit < whole] * 2)


async def test_every_verb_with_a_limit_has_more():
    limited = [spec for spec in SPECS.values() if "limit" in spec.request.__struct_fields__]
    fields = {spec.name: set(spec.reply.__struct_fields__) for spec in limited}
    del fields["claim"]  # it takes tasks, and is no list
    del fields["events"]  # it follows a log, which has no end
    assert [name for name in fields if "more" not in fields[name]] == []
    assert {name for name in fields if "next" not in fields[name]} <= set(LISTS)


@pytest.mark.parametrize("fields", [{"cursor": "0"}, {"since": 1}])
async def test_page_has_more_as_long_as_it_has_next(fields):
    async with sharded_client() as client:
        await fill(client)
        for limit in (2, 4):
            request = documents.TasksRequest(queue="/mail/a", limit=limit, **fields)
            reply = await calls_of(client).reply("tasks", request, documents.TasksReply)
            assert (bool(reply.more), bool(reply.next)) == (limit == 2, limit == 2)


@pytest.mark.parametrize("name", LISTS)
async def test_list_has_more_only_if_it_is_cut(client, name):
    await fill(client)
    await check_more(client, name)


@pytest.mark.parametrize("name", LISTS)
async def test_merged_list_has_more_only_if_it_is_cut(name):
    async with sharded_client() as client:
        await fill(client)
        await check_more(client, name)


async def test_merged_list_has_more_if_only_another_shard_has_cut():
    async with sharded_client() as client:
        await client.put_many(Insert(queue) for queue in QUEUES[:2])
        spec = SPECS["queues"]
        assert (await calls_of(client).reply("queues", spec.request(limit=1), spec.reply)).more


async def test_tasks_by_id_ignores_limit_across_shards():
    async with sharded_client() as client:
        ids = [(await client.put(queue)).id for queue in QUEUES]
        request = documents.TasksRequest(id=ids, limit=1)
        reply = await calls_of(client).reply("tasks", request, documents.TasksReply)
        assert ([task.id for task in reply.tasks], bool(reply.more)) == (ids, False)


@pytest.mark.parametrize(
    "list_of",
    [
        lambda client, **limit: client.queues(**limit),
        lambda client, **limit: client.jobs.counts(**limit),
        lambda client, **limit: client.docs.namespaces(**limit),
        lambda client, **limit: client.groups.list("/mail/a", **limit),
        lambda client, **limit: client.diagnostics.failures(**limit),
        lambda client, **limit: client.diagnostics.durations(**limit),
    ],
)
async def test_client_list_without_limit_is_complete_or_raises(client, monkeypatch, list_of):
    await fill(client)
    assert len(await list_of(client)) >= 3
    monkeypatch.setattr(documents, "MAX_LISTED_NAMES", 1)
    monkeypatch.setattr(groups, "MAX_GROUPS", 1)
    monkeypatch.setattr(diagnostics, "MAX_FAILURES", 1)
    monkeypatch.setattr(diagnostics, "MAX_DURATIONS", 1)
    with pytest.raises(TooLarge, match="pass limit=1 "):
        await list_of(client)
    assert len(await list_of(client, limit=1)) == 1


@pytest.mark.parametrize(
    ("list_of", "other_advice"),
    [
        (lambda client: client.groups.list("/mail/a"), ""),
        (lambda client: client.docs.list("/mail/a", key="x"), ""),
        (lambda client: client.docs.list("/mail/a"), ", or read it in ranges of keys"),
        (lambda client: client.tasks("/mail/a"), ", or read it with page()"),
    ],
)
async def test_client_list_gives_only_advice_that_can_be_followed(
    client, monkeypatch, list_of, other_advice
):
    await fill(client)
    await client.modify(doc_inserts=[DocInsert("/mail/a", "x", secondary_key="2")])
    monkeypatch.setattr(documents, "MAX_LISTED_ITEMS", 1)
    monkeypatch.setattr(groups, "MAX_GROUPS", 1)
    with pytest.raises(TooLarge) as raised:
        await list_of(client)
    assert raised.value.detail.endswith(f": pass limit=1 or less for its beginning{other_advice}")
