"""A prefix that moves to another shard online: nothing is lost, duplicated or unreachable."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.support.in_process.node import until
from tests.support.in_process.shard_pair import (
    LONG_MS,
    claimed,
    client_of,
    do,
    ids_in,
    joined_shards,
    put,
)
from tests.support.state_machine.task_table import change, claim, configure, modify, settle, target

from raftq import Insert
from raftq.jobs.workflows.children import enqueue_children
from raftq.wire.diagnosis import FailureRequest
from raftq.wire.docs import DocsRequest
from raftq.wire.documents import TasksRequest
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Claimed, DocsClaimed, Modified, Settled
from raftq_cluster.core.queries import AllSettings
from raftq_cluster.service.verbs import VERBS, call
from raftq_cluster.shards.prefix_moves import copy_settings

pytestmark = pytest.mark.asyncio

NEW = {"mail": "mail, sms", "was": "sms = 'main'"}  # main had sms before
INSERT = modify(inserts=[op.Insert("/sms", "x", is_new_id=True)], key="k", fingerprint=b"1")


def move(shards, *nodes):
    """Let these nodes read the new file."""
    for name in nodes or ("main", "mail"):
        shards.tell(name, **NEW)


async def test_prefix_move_serves_old_tasks_and_inserts_into_new_shard():
    async with joined_shards(mail="mail") as shards:
        await put(shards["main"], ("/sms", "old"))
        move(shards)
        await put(shards["main"], ("/sms", "new"))
        assert await ids_in(shards.own("mail"), "/sms") == ["new"]
        for _ in range(2):
            task = await claimed(shards["mail"], "/sms")
            assert isinstance(await do(shards["mail"], modify(deletes=[target(task)])), Modified)
        assert await ids_in(shards["main"], "/sms") == []


@pytest.mark.parametrize("node", ["main", "mail"])
async def test_prefix_move_keeps_insert_retry_idempotent(node):
    async with joined_shards(mail="mail") as shards:
        first = await do(shards["main"], INSERT)
        move(shards)
        assert await do(shards[node], INSERT) == first
        assert await ids_in(shards["main"], "/sms") == ["x"]


async def test_prefix_move_keeps_retry_idempotent_on_node_with_old_file():
    async with joined_shards(mail="mail") as shards:
        move(shards, "mail")
        assert isinstance(await do(shards["mail"], INSERT), Modified)
        assert (await do(shards["main"], INSERT)).code == "outcome_unknown"
        move(shards, "main")
        assert isinstance(await do(shards["main"], INSERT), Modified)
        assert await ids_in(shards["main"], "/sms") == ["x"]


async def test_prefix_move_keeps_job_key_in_old_shard_taken():
    async with joined_shards(mail="mail") as shards:
        await put(shards["main"], ("/sms/send", "/sms/send:7"))
        move(shards)
        refused = await put(shards["mail"], ("/sms/send", "/sms/send:7"))
        assert [(part.id, part.reason) for part in refused.failed] == [("/sms/send:7", "exists")]


async def test_prefix_move_lets_jobs_with_same_key_in_both_shards_finish():
    async with joined_shards(mail="mail") as shards:
        move(shards)
        for name in ("main", "mail"):
            await put(shards.own(name), ("/sms/send", "/sms/send:7"))
        for _ in range(2):
            task = await claimed(shards["main"], "/sms/send")
            assert isinstance(await do(shards["main"], modify(deletes=[target(task)])), Modified)
        assert await ids_in(shards["main"], "/sms/send") == []


async def test_prefix_move_rejects_delete_of_ambiguous_id():
    async with joined_shards(mail="mail") as shards:
        move(shards)
        for name in ("main", "mail"):
            await put(shards.own(name), ("/sms/send", "/sms/send:7"))
        refused = await do(shards["main"], modify(deletes=[op.Target("/sms/send:7", 0)]))
        assert "both have a task /sms/send:7" in refused.detail


@pytest.mark.parametrize("node", ["main", "mail"])
async def test_prefix_move_allows_dependency_on_task_in_old_shard(node):
    async with joined_shards(mail="mail") as shards, client_of(shards[node]) as client:
        await put(shards["main"], ("/sms", "old"))
        move(shards)
        await client.put_many([Insert("/sms/next", id="new", after=["old"])])
        assert await client.claim("/sms/next") == []
        await client.delete(await client.task("old"))
        assert [task.id for task in await client.claim("/sms/next")] == ["new"]


async def test_prefix_move_keeps_child_jobs_in_shard_of_parent():
    async with joined_shards(mail="mail") as shards, client_of(shards["mail"]) as client:
        await put(shards["main"], ("/sms/all", "job"))
        move(shards)
        await enqueue_children(client, "job", [Insert("/sms/one", id="part")])
        assert await ids_in(shards.own("main"), "/sms/one") == ["part"]


async def test_prefix_move_lists_queue_once():
    async with joined_shards(mail="mail") as shards, client_of(shards["mail"]) as client:
        await client.put("/sms", 1)
        move(shards)
        await client.put("/sms", 2)
        assert [(queue.name, queue.tasks) for queue in await client.queues()] == [("/sms", 2)]


async def test_prefix_move_leaves_docs_and_integer_ids_in_place():
    numbered = modify(inserts=[op.Insert("/sms", "x", serial=True, is_new_id=True)])
    docs = op.ClaimDocs(
        op.CLAIM_DOCS, "", b"", "w1", [op.SetClaim("/sms", "k")], 9_000, ("", 0, "")
    )
    async with joined_shards(mail="mail") as shards:
        move(shards)
        await do(shards["mail"], numbered)
        assert await ids_in(shards.own("main"), "/sms") == ["x"]
        await claimed(shards["mail"], "/sms", serial=True)
        assert isinstance(await do(shards["mail"], settle(dialect.ACK, "/sms", 1)), Settled)
        assert isinstance(await do(shards["mail"], docs), DocsClaimed)


async def test_prefix_move_copies_queue_settings():
    async with joined_shards(mail="mail") as shards:
        for pattern in ("/sms/*", "/shop/*", "*"):
            await do(shards.own("main"), configure(pattern, paused=True))
        move(shards)
        async with asyncio.timeout(60):
            while not (found := (await shards.own("mail").read(AllSettings())).value):
                await asyncio.sleep(0)
        assert [row.pattern for row in found] == ["*", "/sms/*"]


async def test_prefix_move_does_not_restore_concurrently_deleted_settings():
    async with joined_shards(mail="mail") as shards:
        await do(shards.own("main"), configure("/sms/*", paused=True))
        move(shards)
        node = shards.nodes["mail"]
        node.router._reconciler.stop()  # this test alone decides when settings are copied
        await copy_settings(node.own, node.router.file, node.router.links)

        def deleting_after_each_read(service):
            async def read(query):
                answer = await service.read(query)
                await do(node.service, configure("/sms/*"))
                return answer

            return SimpleNamespace(read=read, run=service.run)

        own, old = map(deleting_after_each_read, (node.own, shards.own("main")))
        await copy_settings(own, node.router.file, {"main": old})
        assert (await node.own.read(AllSettings())).value == []


async def test_router_warns_about_unreachable_tasks():
    async with joined_shards(mail="mail") as shards:
        await put(shards["main"], ("/sms", "x"))
        for name in ("main", "mail"):
            shards.tell(name, mail="mail, sms")
        router = shards.nodes["main"].router
        await until(router.warnings)
        assert "/sms is still in the shard main and belongs to another" in router.warnings()[0]


async def test_prefix_move_pages_through_tasks_of_both_shards():
    async with joined_shards(mail="mail") as shards:
        await put(shards["main"], ("/sms", "old"))
        move(shards)
        await put(shards["main"], ("/sms", "new"), ("/sms", "newer"))
        asked = TasksRequest(queue="/sms", limit=1, cursor="0")
        ids = []
        while asked.cursor:
            _, reply = await call(shards["main"], VERBS["tasks"], asked, "json")
            ids += [task.id for task in reply.tasks]
            asked.cursor = reply.next or ""
        assert sorted(ids) == ["new", "newer", "old"]


async def test_prefix_move_finds_failures_and_docs():
    doc = op.DocParts([op.DocInsert("/sms", "k", "", "d")])
    async with joined_shards(mail="mail") as shards:
        await put(shards["main"], ("/sms", "x"))
        task = await claimed(shards["main"], "/sms")
        failed = change(task, queue="/sms/err", err="no such number")
        await do(shards["main"], modify(changes=[failed]))
        await do(
            shards["main"],
            op.Transact(op.TRANSACT, "", b"", "w1", (), (), (), (), (), (), doc),
        )
        move(shards)
        asked = FailureRequest(queue="/sms/err"), "json"
        _, reply = await call(shards["mail"], VERBS["failure"], *asked)
        assert reply.failure.tasks == 1
        _, reply = await call(shards["mail"], VERBS["docs"], DocsRequest(namespace="/sms"), "json")
        assert [found.id for found in reply.docs] == ["d"]


async def test_prefix_move_ends_long_poll_so_worker_asks_again():
    async with joined_shards(mail="mail") as shards:
        waiting = asyncio.create_task(shards["main"].wait_claim(claim("/sms"), LONG_MS))
        while not shards.own("main").waiting():
            await asyncio.sleep(0)
        move(shards)
        assert (await waiting)[1] == Claimed(())  # so it asks again
