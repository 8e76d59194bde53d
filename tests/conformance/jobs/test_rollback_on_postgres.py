"""A rollback with running workers on PostgreSQL, with faster polls because the test runs on real time."""

import pytest
from tests.support.client.releases import PAID, fleet_on
from tests.support.in_process.services import postgres
from tests.support.waiting import until

from raftq.jobs.deploys import deploy_sync


@pytest.mark.asyncio
async def test_rollback_delivers_messages_and_removes_limit_of_bad_release(monkeypatch):
    monkeypatch.setattr(deploy_sync, "POLL_S", 0.05)
    async with postgres() as service, fleet_on(service) as fleet:

        async def has_subscribers(*names):
            return await fleet.subscribers() == list(names)

        good = await fleet.start(fleet.release(ledger={"on": PAID}))
        await until(lambda: has_subscribers("ledger"))
        await good.stop()
        bad = await fleet.start(fleet.release(ledger={"rate": "1/h"}))
        await until(has_subscribers)
        await fleet.publish_for(2)
        await bad.stop()
        await fleet.start(fleet.release(ledger={"on": PAID}))
        await until(lambda: not fleet.missed("ledger"))
        assert await fleet.settings("ledger") == {}
