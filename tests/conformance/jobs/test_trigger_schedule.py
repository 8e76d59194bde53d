"""A retry of ``trigger_schedule`` gets the first outcome, whatever has become of its source."""

import pytest
from tests.support.in_process.services import ask, other_shard, postgres, raft, token

from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal


@pytest.mark.asyncio
@pytest.mark.parametrize("site", [raft, postgres, other_shard])
async def test_trigger_schedule_is_applied_once(site):
    schedule = {"queue": "/mail/digest", "schedule": "1h", "overlap": False, "expires_ms": 60_000}
    async with site() as service:
        team = token(service, "team", "all:/mail/*")
        await ask(
            team, "modify", inserts=[{"queue": "/mail/schedules", "id": "s", "value": schedule}]
        )
        ids = [
            (await ask(team, "trigger_schedule", id="s", idempotency_key="k")).id for _ in range(2)
        ]
        with pytest.raises(Refusal, match="has not ended"):
            await ask(team, "trigger_schedule", id="s", idempotency_key="other")
        await ask(team, "modify", deletes=[{"id": "s", "version": 1}])
        ids.append((await ask(team, "trigger_schedule", id="s", idempotency_key="k")).id)
        (job,) = (await ask(team, "tasks", queue="/mail/digest")).tasks
    assert (ids, job.expires_ms) == ([job.id] * 3, 60_000)


@pytest.mark.asyncio
async def test_trigger_schedule_does_not_read_the_values_of_other_jobs(monkeypatch):
    schedule = {"queue": "/mail/digest", "schedule": "1h", "overlap": False, "last_job": "gone"}
    large = {"queue": "/mail/digest", "value": "x" * 300_000}
    async with raft() as service:
        monkeypatch.setattr(service, "limits", Limits(max_listing_bytes=1_000))
        inserts = [{"queue": "/mail/schedules", "id": "s", "value": schedule}, large]
        await ask(service, "modify", inserts=inserts)
        assert (await ask(service, "trigger_schedule", id="s")).queue == "/mail/digest"
