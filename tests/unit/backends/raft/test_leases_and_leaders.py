"""Leases do not expire for time in which no leader could take a renewal, see ``core.tables.lease_grace``."""

import pytest
import pytest_asyncio
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_operations import put, take

from raftq_cluster.core.operations import Tick

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def alone():
    async with EngineGroup(1) as group:
        group.submit("n1", put("a"), take(lease_ms=10_000))
        await group.settle()
        yield group


def claimed(group):
    return group["n1"].applier.machine.tasks["a"].state() == "claimed"


async def pass_s(group, seconds):
    await group.pass_s(seconds, step_s=1)
    group.submit("n1", Tick())
    await group.settle()


async def test_lease_outlasts_downtime_of_only_node(alone):
    disk = await alone.kill("n1")
    alone.seconds += 12
    alone.add("n1", disk)
    await pass_s(alone, 1)
    await pass_s(alone, 8)
    assert claimed(alone)
    await pass_s(alone, 9)
    assert not claimed(alone)


async def test_lease_outlasts_stalled_disk(alone):
    alone["n1"].auto_sync = False
    alone.submit("n1", put("b"))
    await alone.pass_s(1, step_s=1)
    alone.submit("n1", put("c"))
    await alone.pass_s(12, step_s=1)
    alone["n1"].auto_sync = True
    await pass_s(alone, 8)
    assert claimed(alone)
    await pass_s(alone, 9)
    assert not claimed(alone)


async def test_lease_expires_on_time_without_outage(alone):
    await pass_s(alone, 10)
    assert not claimed(alone)


@pytest.mark.parametrize("after_s", [0.05, 11])
async def test_lease_outlasts_stalled_disks_of_followers(after_s):
    async with EngineGroup(3) as group:
        group.submit("n1", put("a"), take(lease_ms=10_000))
        await group.settle()
        group["n2"].auto_sync = group["n3"].auto_sync = False
        for id_, seconds in ("b", after_s), ("c", 13 - after_s):
            group.submit("n1", put(id_))
            await group.settle()
            await group.pass_s(seconds)
        group["n2"].auto_sync = group["n3"].auto_sync = True
        await group.settle()
        await pass_s(group, 0)
        assert "c" in group["n1"].applier.machine.tasks
        assert claimed(group)
