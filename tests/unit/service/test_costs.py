"""Budgets and costs together with the node's other features."""

import pytest
from msgspec import UNSET
from tests.support.in_process.services import ask, started, token
from tests.support.in_process.shard_pair import joined_shards, moved
from tests.support.in_process.topics import MAIL, topic_node

import raftq
from raftq.testing import MemoryQueue
from raftq.wire.formats import MalformedError
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.backup import IncomingFile, export_file
from raftq_cluster.service.refusals import Refusal

BUDGET, LIMIT, QUEUE = "/m/tokens", "/m/limit", "/m/a"
IN_DEBT = pytest.mark.parametrize("rate", ["rate", "rate_per_group"])


async def claimed(service, claimant="w"):
    return (await ask(service, "claim", queues=[QUEUE], claimant=claimant, limit=9)).tasks


async def run_into_debt(service, rate="rate"):
    """Claim a task whose debt holds back a second one for an hour, and return its id and version."""
    await ask(service, "configure", pattern=BUDGET, shared=True, unit="t", **{rate: "100/h"})
    await ask(service, "configure", pattern=LIMIT, shared=True, budgets=[BUDGET])
    await ask(service, "configure", pattern=QUEUE, uses=LIMIT)
    insert = {"queue": QUEUE, "group": "g", "kind": "job", "cost": {"t": 150}}
    await ask(service, "modify", inserts=[insert] * 2)
    (task,) = await claimed(service)
    return {"id": task.id, "version": task.version}


@pytest.mark.asyncio
@pytest.mark.parametrize("outcome", [{}, {"error": "boom"}, {"error": "boom", "retry": True}])
async def test_completion_corrects_the_estimate(outcome):
    async with started(MemoryBackend()) as service:
        completion = await run_into_debt(service) | outcome | {"cost": {"t": 0}}
        await ask(service, "modify", claimant="w", completions=[completion])
        assert len(await claimed(service)) == 1


@pytest.mark.asyncio
async def test_only_a_token_that_may_claim_corrects_a_cost():
    async with started(MemoryBackend()) as service:
        delete = await run_into_debt(service) | {"cost": {"t": 0}}
        with pytest.raises(Refusal, match="permission claim"):
            await ask(
                token(service, "t", "read,change,delete:*"),
                "modify",
                claimant="w",
                deletes=[delete],
            )
        await ask(
            token(service, "t", "claim,delete:/m/a"), "modify", claimant="w", deletes=[delete]
        )
        assert len(await claimed(service)) == 1


@pytest.mark.asyncio
async def test_limit_draws_on_a_budget_only_with_admin_on_both():
    async with started(MemoryBackend()) as service:
        await run_into_debt(service)
        with pytest.raises(Refusal, match=BUDGET):
            await ask(
                token(service, "t", "admin:/m/own"),
                "configure",
                pattern="/m/own",
                shared=True,
                budgets=[BUDGET],
            )


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "cost", [{"T": 1}, {"a b": 1}, {"t": -1}, {"t": 10**12 + 1}, dict.fromkeys("abcde", 1)]
)
async def test_invalid_cost_is_refused(cost):
    with pytest.raises(MalformedError, match=r"must (be|have)|a unit has"):
        await ask(None, "modify", inserts=[{"queue": QUEUE, "cost": cost}])


@pytest.mark.asyncio
async def test_budgets_costs_and_long_rates_need_the_upgrade():
    target = {"id": "t", "version": 0, "cost": {"t": 1}}
    async with topic_node(log_format=2) as node:
        for verb, fields in [
            ("configure", {"pattern": BUDGET, "shared": True, "unit": "t"}),
            ("configure", {"pattern": LIMIT, "shared": True, "budgets": [BUDGET]}),
            ("configure", {"pattern": QUEUE, "rate": "1000000/s"}),
            ("configure_group", {"queue": QUEUE, "group": "g", "rate": "1000000/s"}),
            ("modify", {"inserts": [{"queue": QUEUE, "cost": {"t": 1}}]}),
            *[("modify", {part: [target]}) for part in ("changes", "deletes", "completions")],
        ]:
            with pytest.raises(Refusal, match="raftq cluster upgrade"):
                await node.ask(verb, **fields)


@pytest.mark.asyncio
@IN_DEBT
async def test_debt_and_cost_move_with_their_prefix(rate):
    async with joined_shards(mail="mail") as shards:
        delete = await run_into_debt(shards["main"], rate) | {"cost": {"t": 0}}
        await moved(shards, "m", "mail")
        assert await claimed(shards["main"]) == []
        await ask(shards["main"], "modify", claimant="w", deletes=[delete])
        assert [task.cost for task in await claimed(shards["main"])] == [{"t": 150}]


@pytest.mark.asyncio
@IN_DEBT
async def test_export_keeps_debt_and_cost(rate):
    old, new = MemoryBackend(), MemoryBackend()
    async with started(old) as source, started(new) as target:
        delete = await run_into_debt(source, rate) | {"cost": {"t": 0}}
        file = IncomingFile(export_file(old), lambda: None, is_paused=False, replaces=False)
        await file.open()
        await new.import_state(file)
        assert await claimed(target) == []
        await ask(target, "modify", claimant="w", deletes=[delete])
        assert [task.cost for task in await claimed(target)] == [{"t": 150}]


@pytest.mark.asyncio
async def test_copy_has_the_cost_of_its_message_only_in_the_prefix_of_the_topic():
    async with topic_node() as node:
        await node.subscribe("/shop/ask", MAIL)
        await node.publish({}, cost={"t": 7})
        assert [task.cost for task in await node.tasks("/shop/ask")] == [{"t": 7}]
        (foreign,) = await node.tasks(MAIL)
        assert not foreign.cost


@pytest.mark.asyncio
async def test_replay_has_the_cost_of_its_message_only_in_the_prefix_of_the_topic():
    async with topic_node() as node:
        (message,) = await node.publish({}, cost={"t": 7}, kind="job", keep_ms=60_000)
        for queue, cost in [("/shop/ask", {"t": 7}), (MAIL, UNSET)]:
            await node.subscribe(queue)
            await node.ask("rerun", id=message.id, to=queue)
            assert [task.cost for task in await node.tasks(queue)] == [cost]


@pytest.mark.parametrize("keep", [None, "1h"])
def test_rerun_takes_the_cost_from_the_kept_job_or_the_history(keep):
    with MemoryQueue().client() as client:
        client.configure(QUEUE, history="1d")
        client.put_many([raftq.Insert(QUEUE, {}, id="t", kind="job", keep=keep, cost={"t": 7})])
        (task,) = client.claim(QUEUE)
        client.modify(changes=[raftq.Change(id="t", version=task.version, complete=True)])
        client.jobs.rerun("t")
        assert [task.cost for task in client.tasks(QUEUE)] == [{"t": 7}]
