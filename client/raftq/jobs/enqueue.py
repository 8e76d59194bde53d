"""Send the inserts of jobs. The cluster decides what happens if a job's ``key=`` is in use, in the same request.

So the id of a job with a key is certain only with the response: a duplicate gets the id of the existing job. A job may
be prepared before that is known of its dependencies, for example in a batch. :func:`resolved` corrects their ids.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeAlias

from raftq.client.async_client import AsyncClient
from raftq.jobs import job_state
from raftq.jobs.handles import Job
from raftq.jobs.job_state import JOB
from raftq.model.tasks import Insert, Task

PreparedJob: TypeAlias = tuple[Job[Any], Insert]


async def send(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
    """Enqueue a job. If it is a duplicate, its handle becomes that of the existing job."""
    await look_up_dependencies(client, [job])
    (task,) = (await client.modify(inserts=[resolved(job, insert)])).inserted
    record_outcome(job, task)


def record_outcome(job: Job[Any], inserted: Task) -> None:
    """Update a handle from the response to its insert."""
    job.known_id, job.is_new = inserted.id, not inserted.duplicate


async def look_up_dependencies(client: AsyncClient, jobs: Sequence[Job[Any]]) -> None:
    """Find the ids of the jobs' dependencies that were given by key."""
    for job in jobs:
        for dependency in job.dependencies.values():
            await dependency.look_up(client)


def resolved(job: Job[Any], insert: Insert) -> Insert:
    """Return the insert with the current ids of the job's dependencies."""
    if not job.dependencies:
        return insert
    ids = {old: one.known_id for old, one in job.dependencies.items() if one.known_id != old}
    if not ids:
        return insert
    header = job_state.header_of_value(insert.value)
    if job_state.JOBS in header:
        header = header | {job_state.JOBS: _with_ids(header[job_state.JOBS], ids)}
    value = job_state.with_header(_with_references(insert.value, ids), header)
    return replace(insert, value=value, after=_with_ids(insert.after, ids))


def inserts_of(prepared: Sequence[PreparedJob], replacing: Sequence[Job[Any]] = ()) -> list[Insert]:
    """Return the inserts for one request.

    If a job is a dependency of another one in it, its id must not change. So a conflict of its key refuses the request,
    unless it is one of ``replacing``, which are known not to be duplicates.
    """
    awaited = {one for job, _ in prepared for one in job.dependencies.values()} - {*replacing}
    inserts = [resolved(job, insert) for job, insert in prepared]
    if not awaited:
        return inserts
    return [
        replace(insert, if_key_exists="fail") if insert.key and job in awaited else insert
        for (job, _), insert in zip(prepared, inserts, strict=True)
    ]


def _with_ids(old: Sequence[str], ids: Mapping[str, str]) -> list[str]:
    return list(dict.fromkeys(ids.get(id_, id_) for id_ in old))


def _with_references(value: Any, ids: Mapping[str, str]) -> Any:
    """Return encoded arguments with other ids in the jobs among them."""
    if isinstance(value, list | tuple):
        return [_with_references(item, ids) for item in value]
    if not isinstance(value, dict):
        return value
    if isinstance(id_ := value.get(JOB), str) and id_ in ids:
        return value | {JOB: ids[id_]}
    return {name: _with_references(item, ids) for name, item in value.items()}
