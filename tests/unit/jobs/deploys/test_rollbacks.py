"""Deploys, canaries and rollbacks with running workers: no message is lost, no limit vanishes, and nothing flaps."""

import asyncio
import random
from itertools import groupby

import pytest
import pytest_asyncio
from tests.support.client.releases import PAID, SETTLED, TAKEOVER_S, fleet_in_memory, fleet_on
from tests.support.in_process.services import other_shard, token
from tests.support.samples import bounded

import raftq
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.service.limits import Limits

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

RECORDS = "/shop/raftq-functions"
GOOD = {"ledger": {"on": PAID}, "lookup": {"uses": {"rate": "50/s"}}, "sync": {"rate": "9/s"}}
BAD = {
    "ledger": {"on": SETTLED, "rate": "1/h"},
    "lookup": {"uses": {"rate": "12/m"}},
    "sync": {"rate": "1/h", "max_running": 1},
}
PLAIN = {"ledger": {"timeout": "5s"}, "lookup": {"timeout": "5s"}, "sync": {"timeout": "5s"}}


@pytest_asyncio.fixture
async def fleet():
    async with fleet_in_memory() as fleet:
        yield fleet


async def assert_good(fleet):
    assert fleet.missed("ledger") == []
    assert await fleet.settings("ledger") == {}
    assert await fleet.settings("lookup") == {"uses": "/shop/crm"}
    assert await fleet.settings("crm") == {"shared": True, "rate": "50/s"}
    assert await fleet.settings("sync") == {"rate": "9/s"}


async def roll_back(fleet, bad=BAD, service=None):
    """Run the good release, then the bad one, and then the good one for as long as a takeover may take."""
    for functions, seconds in ((GOOD, 3), (bad, 30), (GOOD, TAKEOVER_S - 1)):
        if fleet.processes:
            await fleet.processes[-1].stop()
        await fleet.start(fleet.release(**functions), service)
        await fleet.publish_for(seconds)


async def code_docs(fleet):
    return await fleet.client.docs.list(RECORDS, key_start="code/", key_end="code0")


@pytest.mark.parametrize("bad", [BAD, PLAIN])
async def test_rollback_applies_in_time_and_loses_no_message(fleet, bad):
    await roll_back(fleet, bad)
    await assert_good(fleet)
    await fleet.client.put("/shop/lookup", {})
    await asyncio.sleep(1)
    assert fleet.jobs["lookup"]
    assert len(await code_docs(fleet)) == 1


async def test_rollback_keeps_change_of_operator(fleet):
    await fleet.start(fleet.release(**GOOD))
    bad = await fleet.start(fleet.release(**BAD))
    await fleet.client.configure("/shop/sync", max_running=7)
    await bad.stop()
    await asyncio.sleep(TAKEOVER_S)
    assert await fleet.settings("sync") == {"rate": "9/s", "max_running": 7}


@pytest.mark.parametrize("log_format", [2, None])
async def test_canary_removes_no_limit_and_loses_no_message(log_format):
    async with fleet_in_memory(log_format) as fleet:
        await fleet.start(fleet.release(**GOOD))
        canary = await fleet.start(fleet.release(**PLAIN))
        await fleet.publish_for(300, every_s=30)
        assert await fleet.settings("lookup") == {"uses": "/shop/crm"}
        assert await fleet.settings("sync") == {"rate": "9/s"}
        await canary.crash()
        await fleet.publish_for(TAKEOVER_S)
        await assert_good(fleet)


@pytest.mark.parametrize("log_format", [2, None])
async def test_deploy_removes_what_only_stopped_code_had(log_format):
    async with fleet_in_memory(log_format) as fleet:
        old = await fleet.start(fleet.release(**GOOD))
        await fleet.start(fleet.release(**PLAIN))
        await old.stop()
        await asyncio.sleep(TAKEOVER_S)
        assert await fleet.settings("lookup") == await fleet.settings("sync") == {}
        assert await fleet.subscribers() == []


async def test_second_bad_release_is_rolled_back_as_fast_as_the_first(fleet):
    await fleet.start(fleet.release(**GOOD))
    for functions in (BAD, BAD | {"sync": {"rate": "2/h"}}):
        bad = await fleet.start(fleet.release(**functions))
        await fleet.publish_for(5)
        await bad.stop()
        await fleet.publish_for(TAKEOVER_S)
        await assert_good(fleet)


async def test_moved_subscription_runs_only_new_function(fleet):
    old = await fleet.start(fleet.release(mail={"on": PAID}, html_mail={}))
    await old.stop()
    await fleet.start(fleet.release(mail={}, html_mail={"on": PAID}))
    await fleet.publish_for(30)
    assert (fleet.missed("html_mail"), fleet.jobs["mail"]) == ([], {})


async def test_restarts_of_new_code_beside_forgotten_worker_change_settings_once(fleet):
    await fleet.start(fleet.release(**GOOD))
    rates = []
    for _ in range(4):
        new = await fleet.start(fleet.release(**BAD))
        for step in range(20):
            if step == 14:
                await new.stop()
            await asyncio.sleep(5)
            rates.append((await fleet.settings("sync"))["rate"])
    assert [rate for rate, _ in groupby(rates)] == ["1/h", "9/s", "1/h"]


async def test_crash_loop_of_new_code_changes_settings_once(fleet):
    await fleet.start(fleet.release(**GOOD))
    rates = []
    for _ in range(4):
        bad = await fleet.start(fleet.release(**BAD))
        await fleet.publish_for(8)
        rates.append((await fleet.settings("sync"))["rate"])
        await bad.crash()
        await fleet.publish_for(TAKEOVER_S, every_s=5)
    assert rates == ["1/h", "9/s", "9/s", "9/s"]
    await assert_good(fleet)


async def test_outage_of_cluster_makes_no_code_look_dead(fleet):
    old, new = [await fleet.start(fleet.release(**functions)) for functions in (GOOD, BAD)]
    await asyncio.sleep(10)
    before = [doc.created for doc in await code_docs(fleet)]
    for process in (old, new):
        process.connection.refusals = dict.fromkeys(VERBS, raftq.Unavailable("no leader"))
    await asyncio.sleep(60)
    for process in (old, new):
        process.connection.refusals = {}
        await asyncio.sleep(6)
    assert [doc.created for doc in await code_docs(fleet)] == before
    assert len(before) == 2


async def test_workers_that_exit_at_once_complete_a_rollback(fleet):
    for functions in (GOOD, BAD, *[GOOD] * 7):
        await (await fleet.start(fleet.release(**functions))).stop()
        await asyncio.sleep(60)
    await assert_good(fleet)


async def test_idle_workers_of_one_release_only_read(fleet):
    app = fleet.release(**GOOD)
    workers = [await fleet.start(app, only=[name]) for name in ("ledger", "sync", "sync")]
    await asyncio.sleep(10)
    for worker in workers:
        worker.connection.verbs.clear()
    await asyncio.sleep(60)
    for worker in workers:
        assert worker.connection.verbs["modify"] == 0
        assert 20 <= worker.connection.verbs["docs"] <= 24


@pytest.mark.parametrize(
    "grants",
    [
        ["read,insert,claim,change,delete,admin:/shop/*"],
        [f"all:/shop/{name}*" for name in (*GOOD, "crm", "raftq-topics")]
        + [f"read,insert,change:{RECORDS}"],
    ],
)
async def test_rollback_works_with_token_of_worker(fleet, grants):
    await roll_back(fleet, service=token(fleet.service, "worker", *grants))
    await assert_good(fleet)


async def test_worker_without_access_to_records_rarely_asks_for_them(fleet):
    restricted = token(fleet.service, "worker", "all:/shop/ledger*", f"read:{PAID}")
    worker = await fleet.start(fleet.release(ledger={"on": PAID}), restricted)
    await fleet.publish_for(50)
    assert fleet.missed("ledger") == []
    assert worker.connection.verbs["docs"] == 2


async def fill(write):
    for size in (5_000, 100, 0):
        with pytest.raises(raftq.Overloaded):  # noqa: PT012 - until it raises
            while True:
                await write("x" * size)


async def test_rollback_applies_in_time_in_full_store():
    async with fleet_in_memory(limits=Limits(max_stored_bytes=200_000)) as fleet:
        await (await fleet.start(fleet.release(**GOOD))).stop()
        bad = await fleet.start(fleet.release(**BAD))
        await fleet.publish_for(TAKEOVER_S)
        await fill(lambda value: fleet.client.put("/shop/backlog", value))
        await bad.stop()
        await fleet.start(fleet.release(**GOOD))
        await asyncio.sleep(TAKEOVER_S)
        assert await fleet.settings("sync") == {"rate": "9/s"}
        assert await fleet.subscribers() == ["ledger"]


async def test_worker_without_room_for_its_doc_runs_and_takes_nothing_over():
    async with fleet_in_memory(limits=Limits(max_stored_bytes=200_000)) as fleet:
        await (await fleet.start(fleet.release(**GOOD))).stop()
        await fleet.start(fleet.release(**BAD))
        await asyncio.sleep(TAKEOVER_S)
        await fill(lambda it: fleet.client.modify(doc_inserts=[raftq.DocInsert("/shop/a", "", it)]))
        old = await fleet.start(fleet.release(**GOOD))
        await asyncio.sleep(400)
        assert not old.serving.done()
        assert old.connection.verbs["claim"]
        assert len(await code_docs(fleet)) == 1
        assert (await fleet.settings("sync"))["rate"] == "1/h"


async def test_rollback_applies_in_time_across_shards():
    async with other_shard("shop") as service, fleet_on(service) as fleet:
        await roll_back(fleet)
        await assert_good(fleet)


async def test_deploy_keeps_limit_while_code_of_older_raftq_probes(fleet):
    await (await fleet.start(fleet.release(**GOOD))).stop()
    await fleet.client.modify(doc_deletes=await code_docs(fleet))
    await change_versions(fleet, "sync", announced=None)
    await fleet.start(fleet.release(**PLAIN))
    for _ in range(6):
        await asyncio.sleep(60)
        assert await fleet.settings("sync") == {"rate": "9/s"}
        await change_versions(fleet, "sync", missed_probes=1, probed_at=await fleet.client.time())
    await asyncio.sleep(250)
    assert await fleet.settings("sync") == {}


async def test_code_of_older_raftq_stays_current_while_it_answers_probes(fleet):
    await fleet.start(fleet.release(**GOOD))
    bad = await fleet.start(fleet.release(**BAD))
    await bad.stop()
    await change_versions(fleet, "sync", announced=None)
    for _ in range(6):
        await asyncio.sleep(60)
        assert (await fleet.settings("sync"))["rate"] == "1/h"
        await change_versions(fleet, "sync", missed_probes=0, probed_at=0)
    await asyncio.sleep(310)
    assert await fleet.settings("sync") == {"rate": "9/s"}


async def change_versions(fleet, function, **fields):
    """Change a record as a worker of raftq 0.2 does."""
    (doc,) = await fleet.client.docs.list(RECORDS, key=function)
    value = doc.value | {"versions": doc.value["versions"] | fields}
    await fleet.client.modify(doc_changes=[doc.change(value=value)])


async def test_invalid_docs_of_code_are_ignored(fleet):
    values = [b"\xff", 7, {"declared": {"sync": 1}}, None]
    docs = [raftq.DocInsert(RECORDS, f"code/{n}", value) for n, value in enumerate(values)]
    await fleet.client.modify(doc_inserts=docs)
    await roll_back(fleet)
    await assert_good(fleet)


RELEASES = [
    GOOD,
    BAD,
    PLAIN,
    {"ledger": {}, "lookup": {"max_running": 3}, "sync": {"on": PAID, "rate": "90/s"}},
    {"lookup": {"uses": {"max_running": 2}}, "sync": {}},
]


async def names_of_settings(fleet):
    return {(name, key) for name in (*GOOD, "crm") for key in await fleet.settings(name)}


def names_of_limits(functions):
    own = {(name, key) for name in functions for key in functions[name].keys() - {"on", "timeout"}}
    return own | {("crm", key) for key in functions["lookup"].get("uses", ())}


@pytest.mark.parametrize("seed", range(bounded(4, 200)))
async def test_random_deploys_lose_no_message_and_remove_no_limit_of_running_code(fleet, seed):
    choose = random.Random(seed)
    running = {await fleet.start(fleet.release(**GOOD)): GOOD}
    for _ in range(16):
        if running and choose.random() < len(running) / 4:
            process = choose.choice(list(running))
            del running[process]
            await choose.choice([process.stop, process.crash])()
        else:
            functions = choose.choice(RELEASES)
            running[await fleet.start(fleet.release(**functions))] = functions
        needed = set().union(*map(names_of_limits, running.values()))
        for _ in range(choose.choice([0, 1, 3, 6, 25])):
            before = await names_of_settings(fleet)
            await fleet.publish_for(3, every_s=3)
            assert needed & before <= await names_of_settings(fleet)
    for process in running:
        await process.crash()
    await fleet.start(fleet.release(**GOOD))
    await asyncio.sleep(90)  # for the leases of the crashed workers
    await assert_good(fleet)
    assert await fleet.subscribers() == ["ledger"]
