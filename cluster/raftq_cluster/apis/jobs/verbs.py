"""The verbs of ``client.jobs``."""

import asyncio
from functools import partial

from raftq.wire import documents as wire
from raftq_cluster.apis.jobs import actions, bulk, listing, streams
from raftq_cluster.apis.jobs.rerun import rerun
from raftq_cluster.apis.jobs.trace import trace
from raftq_cluster.apis.kinds import AsyncVerb, Call, Result, Verb
from raftq_cluster.apis.shard_rules import LOCAL, Forward
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol import jobs
from raftq_cluster.service.protocol.long_replies import compute


async def _job(call: Call, service: ServiceApi, document: wire.JobRequest) -> Result:
    """Read a job through the verb ``task``, which finds its shard and checks the permission."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + document.wait_ms / 1_000
    request = wire.TaskRequest(id=document.id)
    while True:
        index, task = await call(service, "task", request)
        assert isinstance(task, wire.Task)
        job = await compute(service, jobs.data_bytes(task), partial(jobs.job_document, task))
        left_ms = int((deadline - loop.time()) * 1_000)
        if job.state in jobs.ENDED_STATES or left_ms <= 0:
            return index, job
        request = wire.TaskRequest(id=document.id, newer_than=task.version, wait_ms=left_ms)


def job_verbs(call: Call) -> tuple[Verb, ...]:
    """Return the rows of the table of verbs."""
    return (
        AsyncVerb("job", partial(_job, call), LOCAL),
        AsyncVerb("stream", partial(streams.read, call), LOCAL),
        AsyncVerb("jobs", partial(listing.jobs, call), LOCAL),
        AsyncVerb("job_counts", partial(listing.job_counts, call), LOCAL),
        AsyncVerb("trace", partial(trace, call), LOCAL),
        AsyncVerb("cancel", partial(actions.cancel, call), LOCAL),
        AsyncVerb("rerun", partial(rerun, call), LOCAL),
        AsyncVerb("requeue", partial(actions.requeue, call), LOCAL),
        AsyncVerb(
            "delete_tasks",
            partial(bulk.delete_tasks, call),
            Forward(local_with=("path",), by_queue="queue", writes=True),
        ),
        AsyncVerb(
            "move_tasks", bulk.move_tasks, Forward(by_queue="queue", with_queue="to", writes=True)
        ),
    )
