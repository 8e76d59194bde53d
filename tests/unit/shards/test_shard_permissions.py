"""A task that a token cannot see has no effect on where that token's requests go."""

import pytest
from tests.support.in_process.shard_pair import client_of, joined_shards, put

import raftq
from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.core.queries import Tasks
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.service import MAX_QUICK_READ_IDS

pytestmark = pytest.mark.asyncio


def with_token(service, grant):
    return AuthorizedService(service, Principal(grant.replace("*", ""), parse_grants([grant])))


@pytest.mark.parametrize("node", ["main", "mail", "sms"])
@pytest.mark.parametrize("grant", ["all:/mail/*", "all:*"])
async def test_same_id_in_another_shard_does_not_hide_a_task_from_its_worker(node, grant):
    async with joined_shards(mail="mail", sms="sms") as shards:
        service = with_token(shards[node], grant)
        owner, other = client_of(service), client_of(with_token(shards[node], "all:/blog/*"))
        if grant != "all:*":
            other.claimant = owner.claimant  # clients choose their names
        await owner.put("/mail/out", 1, id="order-7")
        (task,) = await owner.claim("/mail/out")
        await other.put("/blog/a", 2, id="order-7")
        await other.claim("/blog/a")
        if grant != "all:*":
            assert (await owner.task("order-7")).queue == "/mail/out"
            rows = (await service.read(Tasks("", "", ("order-7",), 1, True))).value
            assert [row.queue for row in rows] == ["/mail/out"]
        (task,) = (await owner.renew([task])).renewed
        await owner.delete(task)
        assert [queue.name for queue in await client_of(shards[node]).queues()] == ["/blog/a"]


@pytest.mark.parametrize("dry_run", [False, True])
async def test_errors_do_not_reveal_hidden_task_in_another_shard(dry_run):
    async with joined_shards(mail="mail") as shards:
        await put(shards["main"], ("/mail/out", "order-7"))
        client = client_of(with_token(shards["main"], "all:/blog/*"))
        await client.modify(inserts=[raftq.Insert("/blog/a", after=["order-7"])], dry_run=dry_run)
        errors = []
        for id_ in ("order-7", "order-8"):
            with pytest.raises(raftq.DependencyError) as raised:
                await client.modify(
                    inserts=[raftq.Insert("/blog/a")],
                    depends=[raftq.Target(id_, 0)],
                    dry_run=dry_run,
                )
            errors.append(str(raised.value).replace(id_, "ID"))
        assert errors[0] == errors[1]


@pytest.mark.parametrize("grant", ["read:/mail/*", "read:/mail/letter"])
async def test_workflow_list_omits_workflows_of_other_teams(grant):
    async with joined_shards(mail="mail") as shards:
        operator = client_of(shards["main"])
        record = raftq.DocInsert("/mail" + FUNCTIONS_SUFFIX, "letter", {"kind": "workflow"})
        await operator.modify(doc_inserts=[record])
        await operator.put_many(
            [raftq.Insert(it, kind="workflow") for it in ("/blog/a", "/mail2/b")]
        )
        task = await operator.put("/mail/letter", {})
        listed = await client_of(with_token(shards["main"], grant)).workflows.list()
        assert [workflow.id for workflow in listed] == [task.id]


async def test_search_for_tasks_takes_the_turns_of_its_token():
    """Otherwise one team's requests with many unknown ids would delay those of all others."""
    async with joined_shards(mail="mail") as shards:
        client = client_of(with_token(shards["main"], "all:/blog/*"))
        with pytest.raises(raftq.DependencyError):
            await client.modify(
                depends=[raftq.Target(str(it), 0) for it in range(MAX_QUICK_READ_IDS + 1)]
            )
        assert all("all:/blog/" in shards[it].quotas.slow_reads for it in ("main", "mail"))
