"""``raftq check`` names a worker that blocks a rollback."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.client.releases import TAKEOVER_S, fleet_in_memory
from tests.support.in_process.services import ask, token

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


@pytest_asyncio.fixture
async def fleet():
    async with fleet_in_memory() as fleet:
        yield fleet


async def problems(service, **fields):
    return (await ask(service, "problems", **fields)).problems


async def test_deploy_problems_name_forgotten_worker_with_newer_code(fleet):
    old, new = (fleet.release(sync={"rate": rate}) for rate in ("9/s", "1/h"))
    await (await fleet.start(old)).stop()
    replaced = await fleet.start(new, name="vm-1.11.0123abcd+2.0")
    forgotten = await fleet.start(new, name="vm-2.22.0123abcd+2.0")
    await asyncio.sleep(TAKEOVER_S)
    await fleet.start(old, name="vm-1.33.0123abcd+1.0")
    await asyncio.sleep(10)
    await replaced.stop()
    assert await problems(fleet.service) == []
    await asyncio.sleep(60)
    (problem,) = await problems(fleet.service)
    assert (problem.kind, problem.queue) == ("rollback_blocked", "/shop/sync")
    assert problem.do.startswith("to roll back, stop process 22 on vm-2, release 2.0;")
    assert await problems(fleet.service, queue=["/shop/other"]) == []
    assert await problems(token(fleet.service, "reader", "read:/shop/*")) != []
    assert await problems(token(fleet.service, "reader", "read:/shop/sync")) == []
    await forgotten.stop()
    await asyncio.sleep(TAKEOVER_S)
    assert await problems(fleet.service) == []


@pytest.mark.parametrize(("rate", "count"), [("1/h", 1), ("9/s", 0)])
async def test_deploy_problems_allow_five_minutes_for_deploy(fleet, rate, count):
    await fleet.start(fleet.release(sync={"rate": "9/s"}))
    await fleet.start(fleet.release(sync={"rate": rate}, other={}))
    await asyncio.sleep(290)
    assert await problems(fleet.service) == []
    await asyncio.sleep(20)
    assert len(await problems(fleet.service)) == count
