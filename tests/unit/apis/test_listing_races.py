"""Jobs whose state changes between the two reads of a listing: that of the queues, and that of their tasks."""

import pytest
from tests.support.in_process.services import ask, raft

from raftq_cluster.apis.jobs.listing import Listing

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize(("verb", "field"), [("cancel", "results"), ("jobs", "tasks")])
async def test_path_selects_job_that_begins_to_retry_meanwhile(monkeypatch, verb, field):
    async with raft() as service:
        await ask(service, "modify", inserts=[{"queue": "/app/f", "id": "job", "kind": "job"}])
        (task,) = (await ask(service, "claim", queues=["/app/f"], claimant="w")).tasks
        read = Listing._read

        async def read_after_failure(*arguments, **options):
            monkeypatch.setattr(Listing, "_read", read)
            change = {"id": "job", "version": task.version, "err": "no", "delay_ms": 60_000}
            await ask(service, "modify", changes=[change | {"attempt": 1}], claimant="w")
            assert (await ask(service, "tasks", id=["job"])).tasks[0].state == "retrying"
            return await read(*arguments, **options)

        monkeypatch.setattr(Listing, "_read", read_after_failure)
        assert [it.id for it in getattr(await ask(service, verb, path="/app"), field)] == ["job"]
