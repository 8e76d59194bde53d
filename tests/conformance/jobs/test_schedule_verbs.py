"""The verbs for schedules on each backend: under concurrency and retries, and with the least permissions."""

import asyncio

import pytest
from msgspec import json
from tests.support.in_process.backend_subjects import NodeOverPostgres
from tests.support.in_process.services import ask, other_shard, postgres, raft, started, token
from tests.support.in_process.shard_pair import joined_shards
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import RaftNode

from raftq.testing import ManualClock
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio
on_each_site = pytest.mark.parametrize("site", [raft, postgres, other_shard])
SCHEDULES = "/mail/raftq-schedules"
KEY = {"queue": "/mail/digest", "key": "k"}
NAME = {**KEY, "group": "acme"}


@on_each_site
async def test_set_schedule_keeps_one_schedule_for_a_key(site):
    async with site() as service:
        web = token(service, "web", f"insert,change,delete:{SCHEDULES}", "insert:/mail/digest")

        def put(n):
            return ask(web, "set_schedule", **NAME, schedule=f"{n}d", idempotency_key=f"set-{n}")

        await asyncio.gather(*map(put, (1, 2, 3)))
        (task,) = (await ask(service, "tasks", queue=SCHEDULES, group="acme")).tasks
        assert task.version == 2
        assert [it.set_by for it in (await ask(service, "schedules")).schedules] == ["web"]
        replies = [await ask(web, "delete_schedule", **NAME, idempotency_key=key) for key in "aab"]
        assert [reply.deleted for reply in replies] == [True, True, False]
        for n in (1, 2, 3):  # late retries
            await put(n)
        assert (await ask(service, "schedules", path="/mail")).schedules == []


@on_each_site
async def test_trigger_schedule_is_applied_once(site):
    async with site() as service:
        team = token(service, "team", "all:/mail/*")
        await ask(
            team, "set_schedule", **NAME, schedule="@yearly", overlap=False, expires_ms=60_000
        )
        ids = [
            (await ask(team, "trigger_schedule", **KEY, idempotency_key="k")).id for _ in range(2)
        ]
        with pytest.raises(Refusal, match="has not ended"):
            await ask(team, "trigger_schedule", **KEY, idempotency_key="other")
        assert [run.id for run in (await ask(team, "schedule", **KEY)).runs] == ids[:1]
        reader = token(service, "reader", f"read:{SCHEDULES}")
        assert (await ask(reader, "schedule", **KEY)).runs == []
        await ask(team, "delete_schedule", **KEY)
        ids.append((await ask(team, "trigger_schedule", **KEY, idempotency_key="k")).id)
        (job,) = (await ask(team, "tasks", queue="/mail/digest")).tasks
    assert (ids, job.expires_ms, job.schedule) == ([job.id] * 3, 60_000, "k")


async def check_run_without_worker(service, pass_ms):
    arguments = {"text": "x" * 15_000}  # large enough to be moved to disk
    due = (await ask(service, "set_schedule", **NAME, schedule="1m", arguments=arguments)).due
    pass_ms(60_000)
    (run,) = (await ask(service, "claim", queues=["/mail/digest"], wait_ms=30_000)).tasks
    schedule = await ask(service, "schedule", **KEY)
    assert (run.schedule, run.scheduled_at, run.group) == ("k", due, "acme")
    assert json.decode(run.value) == arguments
    assert (schedule.last_job, schedule.due) == (run.id, due + 60_000)


async def test_scheduler_enqueues_a_run_on_raft():
    node = RaftNode(VirtualDisk())
    async with started(node.backend) as service:
        await check_run_without_worker(service, node.clocks.pass_ms)


async def test_scheduler_enqueues_a_run_on_postgres():
    async with fresh_schema(shared_server()) as database:
        node = NodeOverPostgres(shared_server(), database)
        async with started(node.backend) as service:
            await check_run_without_worker(service, node.pass_ms)


async def test_scheduler_enqueues_a_run_in_another_shard():
    clock = ManualClock()
    async with joined_shards(clock.time_ms, mail="mail") as shards:
        await check_run_without_worker(shards["main"], clock.jump)


async def test_schedules_lists_pages_by_path_group_and_key():
    names = [
        ("/mail/a", "1"),
        ("/mail/a", "2"),
        ("/mail/ab", "1"),
        ("/mail/a/b", "1"),
        ("/mailer/a", ""),
    ]
    async with other_shard() as service:
        for queue, key in names:
            await ask(service, "set_schedule", queue=queue, key=key, group=key, schedule="@yearly")

        async def listed(client=service, **filters):
            found, cursor = [], ""
            while True:
                page = await ask(client, "schedules", limit=1, cursor=cursor, **filters)
                found += [names.index((it.queue, it.key)) for it in page.schedules]
                if not (cursor := page.next):
                    return sorted(found)

        assert await listed() == await listed(path="/") == [0, 1, 2, 3, 4]
        assert await listed(path="/mail/") == await listed(path="/mail/*") == [0, 1, 2, 3]
        assert await listed(path="/mail/a") == [0, 1, 3]
        assert await listed(path="/mail/a", key="1") == [0, 3]
        assert [await listed(key=""), await listed(group="2")] == [[4], [1]]
        assert await listed(token(service, "team", "read:/mailer/*")) == [4]


async def test_set_schedule_refuses_invalid_fields():
    mistakes = [
        ("schedule", "61 * * * *", "not a valid schedule"),
        ("schedule", "1ms", "minimum is 1s"),
        ("timezone", "../etc", "no time zone"),
        ("timezone", "Asia/Tokyo", "an interval has no time zone"),
        ("arguments", [1], "arguments"),
        ("queue", SCHEDULES, "no function"),
        ("queue", "/mail/digest/err", "no function"),
    ]
    async with raft() as service:
        for name, value, why in mistakes:
            with pytest.raises(Refusal, match=why):
                await ask(service, "set_schedule", **{**NAME, "schedule": "1h", name: value})


async def test_set_schedule_refuses_a_function_without_an_app_on_shards():
    """Its runs would be inserted into the shard of ``/raftq-schedules``, where no worker finds them."""
    async with other_shard() as service:
        with pytest.raises(Refusal, match="with shards"):
            await ask(service, "set_schedule", queue="/mail", key="k", schedule="1h")


async def test_verbs_that_change_nothing_need_only_the_shard_of_the_schedule():
    name = {"queue": "/news/digest", "key": "k"}
    async with joined_shards(mail="mail") as shards:
        shards.lose("mail")
        web = token(shards["main"], "web", "all:/news/*")
        assert not (await ask(web, "delete_schedule", **name, idempotency_key="a")).deleted
        for key in "bc":
            assert (await ask(web, "set_schedule", **name, schedule="1h", idempotency_key=key)).due
