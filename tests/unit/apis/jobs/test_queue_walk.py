"""What requests on a path cost, counted in the queues and errors that a node looks at."""

import pytest
from tests.support.in_process.shard_pair import client_of, joined_shards

from raftq import Insert
from raftq.jobs.deploys.in_code import send
from raftq.wire.schedule_documents import SetScheduleRequest
from raftq_cluster.apis.jobs import bulk, listing
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.core import queries
from raftq_cluster.core.handlers.queries import reads
from raftq_cluster.shards import mover

pytestmark = pytest.mark.asyncio

QUEUES = [f"/shop/f{number:02}" for number in range(60)]


@pytest.fixture
def examined(monkeypatch):
    """The queues whose statistics were built, and those whose errors were scanned. A page reads two queues."""
    names = []
    queue_row, failures = reads._queue_row, reads._failures

    def counted_row(state, queue, now_ms):
        names.append(queue.name)
        return queue_row(state, queue, now_ms)

    def counted_failures(state, query, now_ms):
        names.extend(key.queue for key in state.failures.tasks)
        return failures(state, query, now_ms)

    monkeypatch.setattr(reads, "_queue_row", counted_row)
    monkeypatch.setitem(reads.HANDLERS, queries.Failures, counted_failures)
    monkeypatch.setattr(mover, "MAX_NAMES", 0)  # its search for orphans runs in the background
    for module in (listing, bulk):
        monkeypatch.setattr(module, "MAX_PAGES", 2)
    return names


async def pages(service, verb, **fields):
    replies, cursor = [], ""
    while not replies or (cursor := replies[-1].next):
        request = VERBS[verb].request(**fields, cursor=cursor)
        replies.append((await call(service, VERBS[verb], request))[1])
    return replies


@pytest.mark.parametrize(
    ("verb", "count"),
    [
        ("jobs", lambda reply: len(reply.tasks)),
        ("cancel", lambda reply: len(reply.results)),
        ("requeue", lambda reply: len(reply.results)),
        ("delete_tasks", lambda reply: reply.count),
    ],
)
async def test_verb_on_a_path_is_linear_in_its_queues(examined, verb, count):
    async with joined_shards(mail="shop") as shards:
        client = client_of(shards["main"])
        for task in await client.put_many(Insert(queue, group="acme") for queue in QUEUES):
            if verb == "requeue":
                await client.dead_letter(task, "boom")
        dry_run = {} if verb == "jobs" else {"dry_run": True}
        replies = await pages(shards["main"], verb, path="/shop", group="acme", **dry_run)
    assert sum(map(count, replies)) == len(QUEUES)
    assert len(examined) <= 3 * len(QUEUES)


async def test_jobs_skips_other_queues_once_for_all_pages_of_a_queue(examined):
    async with joined_shards() as shards:
        client = client_of(shards["main"])
        await client.put_many(Insert(queue) for queue in QUEUES)
        for task in await client.put_many([Insert("/shop/a")] * 10):
            await client.dead_letter(task, "boom")
        replies = await pages(shards["main"], "jobs", path="/shop", state="failed", limit=1)
    assert sum(len(reply.tasks) for reply in replies) == 10
    assert len(examined) <= 2 * len(QUEUES)


async def test_schedules_looks_only_at_queues_of_schedules(examined):
    async with joined_shards(mail="shop") as shards:
        client = client_of(shards["main"])
        await client.put_many(Insert(queue) for queue in QUEUES)
        await send(SetScheduleRequest(queue=QUEUES[0], key="k", schedule="@yearly"), client)
        assert [it.key for it in await client.schedules.list()] == ["k"]
    assert set(examined) == {"/shop/raftq-schedules"}
