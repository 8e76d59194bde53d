"""Real workers, and clients that end workflows and children by hand: on Raft, on PostgreSQL and through shards."""

import pytest
from tests.conformance.workflows.shop import (
    ORDER,
    shop,
)
from tests.support.client.workers import serving
from tests.support.in_process.services import ask, other_shard, postgres, raft
from tests.support.in_process.shard_pair import client_of, joined_shards
from tests.support.waiting import until

import raftq

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize("site", [raft, postgres, other_shard])
async def test_change_with_cancel_runs_the_undos_that_a_delete_or_move_would_skip(site):
    refunds: list[str] = []
    async with site() as node, client_of(node) as client, client_of(node) as operator:
        started = await ask(node, "start_workflow", workflow=ORDER, arguments={"number": 7})
        async with serving(worker := shop(refunds).worker(client=client)):
            await until(lambda: worker.stats.released == 1)
            task = await operator.task(started.id)
            for parts in (
                {"deletes": [task]},
                {"changes": [task.change(queue=f"{ORDER}/done/gc=0")]},
            ):
                with pytest.raises(raftq.InvalidRequest, match=f"raftq cancel {task.id}"):
                    await operator.modify(**parts)
            await operator.modify(changes=[task.change(cancel="by hand")])
            await until(lambda: worker.stats.done == 1)
        assert (refunds, (await operator.task(task.id)).cancelled) == (["receipt 7"], "by hand")


async def test_workflow_waits_and_says_why_if_its_child_belongs_to_another_shard():
    parents, children = raftq.App("/shop"), raftq.App("/mail")

    @children.job
    async def send() -> None: ...

    @parents.workflow
    async def order(flow) -> None:
        await flow.child(send)

    async with joined_shards(mail="mail") as shards, client_of(shards["main"]) as client:
        started = await ask(shards["main"], "start_workflow", workflow=order.queue)
        async with serving(worker := parents.worker(client=client)):
            await until(lambda: worker.stats.released == 2)  # the first commit has the child
        error = (await client.task(started.id)).err
        assert (
            "a child must be in its workflow's shard, and /mail/send is in the shard mail" in error
        )
        assert await client.queues(prefix="/mail") == []
