"""Enqueue jobs by sending their inserts to the cluster.

The cluster checks whether a job's ``key=`` is in use as part of the insert. If the job is a duplicate, its handle gets
the id of the existing job. So if job A has a key, A's id can change when the response arrives. A job that depends on A
may already have been prepared with the old id, for example in a batch. :func:`resolved` replaces such outdated ids.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias

from raftq.client.async_client import AsyncClient, send_inserts
from raftq.client.calls import insert_document
from raftq.client.merged_inserts import send_insert
from raftq.client.sync_client import Bridge
from raftq.errors import DependencyError, InvalidRequest
from raftq.jobs import job_state, transactions
from raftq.jobs.handles import Job, JobRef, ref_of
from raftq.jobs.job_state import JOB
from raftq.model.tasks import Insert, Receipt, Task
from raftq.wire.documents import KeyRule
from raftq.wire.names import key_conflict

PreparedJob: TypeAlias = tuple[Job[Any], Insert]


class PendingJobs:
    """Jobs that will be enqueued together.

    Jobs with the same key are merged. Each job is listed after the jobs that it depends on.
    """

    def __init__(self) -> None:
        self._by_id: dict[str, PreparedJob] = {}
        self._by_key: dict[tuple[str, str], Job[Any]] = {}

    def prepared(self) -> list[PreparedJob]:
        """Return the jobs in the order of their inserts."""
        return list(self._by_id.values())

    def has_key(self, queue: str, key: str) -> bool:
        """Return whether one of the jobs has this key."""
        return (queue, key) in self._by_key

    def add(self, job: Job[Any], insert: Insert) -> None:
        """Add a job. Jobs with the same key are merged: the first wins, unless a later one has ``replace``.

        Raises:
            InvalidRequest: an earlier job has the same key, and the two jobs have different, non-empty groups.
            ValueError: ``job`` would replace an earlier job, but also waits for that job, directly or indirectly.
        """
        first = self._by_key.setdefault((insert.queue, insert.key), job) if insert.key else job
        ref = ref_of(job)
        if first is job:
            self._by_id[ref.id] = job, insert
            return
        first_ref = ref_of(first)
        _, holder = self._by_id[first_ref.id]
        if conflict := key_conflict(insert.queue, insert.key, insert.group, holder.group):
            raise InvalidRequest(conflict)
        if job.is_replacement:
            if self._by_id.keys() & ref.dependencies.keys():
                self._move_behind_dependencies(first_ref, ref)
            first_ref.dependencies = ref.dependencies
            self._by_id[first_ref.id] = first, replace(insert, id=first_ref.id)
        ref.id = first_ref.id
        job.is_new = job.is_replacement
        first_ref.repeats.append(ref)

    def _move_behind_dependencies(self, replaced: JobRef, replacement: JobRef) -> None:
        moved = {replaced.id: None}  # an ordered set of the replaced job and all its dependents
        for id_, (job, _) in self._by_id.items():
            if moved.keys() & ref_of(job).dependencies.keys():
                moved[id_] = None
        if moved.keys() & replacement.dependencies.keys():
            raise ValueError(
                f"the replacement of {replacement.key!r} cannot wait for the job that it replaces"
            )
        for id_ in moved:
            self._by_id[id_] = self._by_id.pop(id_)


async def send(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
    """Enqueue a job. If its key is already in use, point the handle ``job`` at the existing job instead."""
    if insert.after:
        await look_up_dependencies(client, [job])
    (receipt,) = (await send_inserts(client, [resolved(job, insert)])).inserted
    record_outcome(job, receipt)


async def send_in_order(bridge: Bridge, job: Job[Any], insert: Insert) -> None:
    """Like :func:`send`, for a caller in an event loop. The job may share a request with those of other callers."""
    if insert.after:
        if any(ref.xid or ref.is_by_key for ref in ref_of(job).dependencies.values()):
            await bridge.acall(partial(look_up_dependencies, jobs=[job]))
        insert = resolved(job, insert)
    document = insert_document(insert, bridge.max_value_bytes)
    record_outcome(job, await send_insert(bridge, document))


def record_outcome(job: Job[Any], inserted: Task | Receipt) -> None:
    """Update a handle from the response to its insert."""
    job.is_new = not inserted.duplicate
    ref = ref_of(job)
    ref.id = inserted.id
    for repeat in ref.repeats:
        repeat.id = inserted.id


async def look_up_dependencies(client: AsyncClient, jobs: Sequence[Job[Any]]) -> None:
    """Look up the id of each dependency that the caller has identified only by its key.

    Raises:
        MisuseError: a dependency was enqueued in a transaction that has not committed.
    """
    if unconfirmed := transactions.unconfirmed_dependencies(jobs):
        transactions.confirm_commits(await transactions.read_states(client, unconfirmed))
    for job in jobs:
        for dependency in ref_of(job).dependencies.values():
            await dependency.look_up(client, is_latest=True)


def resolved(job: Job[Any], insert: Insert) -> Insert:
    """Return the insert with the current ids of the job's dependencies.

    A dependency's id can change after the insert was prepared, for example if the dependency turns out to duplicate an
    existing job.
    """
    dependencies = ref_of(job).dependencies
    if not dependencies:
        return insert
    ids = {old: dependency.id for old, dependency in dependencies.items() if dependency.id != old}
    if not ids:
        return insert
    header = dict(insert.job_header or {})
    if job_state.JOBS in header:
        header[job_state.JOBS] = _with_ids(header[job_state.JOBS], ids)
    value = _with_references(insert.value, ids)
    return replace(insert, value=value, job_header=header, after=_with_ids(insert.after, ids))


def never_duplicate(insert: Insert) -> Insert:
    """Return a copy of the insert that fails if it is a duplicate, instead of resolving to the existing job.

    Use this if other parts of the same request refer to the insert's id.
    """
    rules: dict[str, KeyRule] = {"keep": "fail", "replace_failed": "replace_failed_or_fail"}
    return replace(insert, if_key_exists=rules.get(insert.if_key_exists, insert.if_key_exists))


def inserts_of(prepared: Sequence[PreparedJob]) -> list[Insert]:
    """Return the inserts that enqueue these jobs in one request.

    Suppose that job B depends on job A, and A's key is already in use. Normally A would be skipped, and B would wait
    for an id that does not exist. So A's insert is changed to fail the whole request in that case.
    """
    awaited = {id_ for job, insert in prepared if insert.after for id_ in ref_of(job).dependencies}
    inserts = [resolved(job, insert) if insert.after else insert for job, insert in prepared]
    return [
        never_duplicate(insert) if insert.key and insert.id in awaited else insert
        for insert in inserts
    ]


async def without_existing(
    client: AsyncClient, prepared: Sequence[PreparedJob], refusal: DependencyError
) -> list[PreparedJob]:
    """Return the jobs to send again after a node has refused a request because some of its jobs already exist.

    A dry run finds the ids of the existing jobs, and the handles of the duplicates get these ids.
    """
    ids = {part.id for part in refusal.failed}
    refused = [(job, insert) for job, insert in prepared if insert.id in ids]
    probes = [replace(insert, after=(), after_needs="end") for _, insert in refused]
    try:
        tasks = (await client.modify(inserts=probes, dry_run=True)).inserted if probes else []
    except DependencyError as error:
        # The dry run has failed because jobs with these very ids exist. An earlier try of this request must have
        # inserted them, and the node has since forgotten that request. So do not send these jobs again.
        ids = {part.id for part in error.failed}
    else:
        for (job, _), task in zip(refused, tasks, strict=True):
            record_outcome(job, task)
        # If the dry run returns a job's own id, the job's key has become free since the refusal. Send that job again.
        ids -= {task.id for task in tasks}
    return [(job, insert) for job, insert in prepared if insert.id not in ids]


def _with_ids(old: Sequence[str], ids: Mapping[str, str]) -> list[str]:
    return list(dict.fromkeys(ids.get(id_, id_) for id_ in old))


def _with_references(value: Any, ids: Mapping[str, str]) -> Any:
    """Return encoded arguments in which the ids of job references are replaced according to ``ids``."""
    if isinstance(value, list | tuple):
        return [_with_references(item, ids) for item in value]
    if not isinstance(value, dict):
        return value
    if isinstance(id_ := value.get(JOB), str) and id_ in ids:
        return value | {JOB: ids[id_]}
    return {name: _with_references(item, ids) for name, item in value.items()}
