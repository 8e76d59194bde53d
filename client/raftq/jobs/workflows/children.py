"""Enqueue, read and cancel the child jobs of ``current_job().map``.

A parent job enqueues one job (a *child*) for each item, and waits for all of them. The ids of the children are derived
from a random text that the parent stores first, so a retry never enqueues a child twice.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Any, Final

from raftq.client.async_client import AsyncClient, modify_skipping_conflicts
from raftq.client.bulk import batches
from raftq.errors import DependencyError, NotFound, TooLarge
from raftq.jobs import job_state
from raftq.jobs.cancel_and_rerun import DELETE, Decision, change_held
from raftq.jobs.serialization.round_trip import Zones
from raftq.model.tasks import Insert, Task

MAX_CHILDREN: Final = 10_000
MAX_IDS_PER_REQUEST: Final = 900  # the most ids that one request reads or waits for
KEPT_MS: Final = 30 * 86_400_000  # the minimum time for which an unread result is kept
_ID_BYTES: Final = 12


def child_ids(origin: str, count: int) -> list[str]:
    """Return the ids of the children of one ``map`` call. ``origin`` is the random text stored in its step."""
    return [
        blake2b(f"{origin} {number}".encode(), digest_size=_ID_BYTES).hexdigest()
        for number in range(count)
    ]


async def enqueue_children(client: AsyncClient, job_id: str, inserts: Sequence[Insert]) -> None:
    """Insert the children that do not exist yet.

    Each request depends on the parent's task. That sends the children to the parent's shard, where it can wait for
    them.

    Raises:
        DependencyError: the queue of the children is in another shard.
    """
    pending = list(batches(inserts, lambda insert: insert.value))
    while pending:
        chunk = pending.pop(0)
        parent = await client.tasks(id=job_id, omit_values=True)
        try:
            await client.modify(inserts=chunk, depends=parent)
        except DependencyError as error:
            if any(conflict.reason == "shard" for conflict in error.failed):
                raise
            # Either an earlier run has inserted some children, or the parent's lease was renewed since it was read.
            # In both cases, send the children that do not exist again.
            failed = {conflict.id for conflict in error.failed}
            if rest := [insert for insert in chunk if insert.id not in failed]:
                pending.insert(0, rest)
        except TooLarge:  # an operator can lower max_operations
            if len(chunk) == 1:
                raise
            half = len(chunk) // 2
            pending = [chunk[:half], chunk[half:], *pending]


async def read_children(client: AsyncClient, ids: Sequence[str]) -> dict[str, Task]:
    """Return the tasks of the children by their ids."""
    tasks: list[Task] = []
    for start in range(0, len(ids), MAX_IDS_PER_REQUEST):
        chunk = ids[start : start + MAX_IDS_PER_REQUEST]
        tasks += await client.tasks(id=chunk, limit=len(chunk))
    return {task.id: task for task in tasks}


async def cancel_children(client: AsyncClient, job: Task, first_step: int = 1) -> None:
    """Cancel a job's children recursively. Only steps from ``first_step`` on count; the first one is 1."""
    for number, step in enumerate(job_state.header_of(job).get(job_state.STEPS, ()), 1):
        # These are fields of ``history.Step``. Only a map has "parts", and it has "until" only while it waits.
        origin, is_waiting = step.get("parts"), step.get("until")
        if number >= first_step and origin and is_waiting:
            await _cancel_each(client, child_ids(origin, step["count"]))


async def _cancel_each(client: AsyncClient, ids: Sequence[str]) -> None:
    """Delete the unclaimed children, including ended ones, in bulk. Then cancel the others one by one."""
    children = await read_children(client, ids)
    deletes = [child for child in children.values() if _cancellation(child) == DELETE]
    await modify_skipping_conflicts(client, deletes=deletes)
    remaining = await read_children(client, list(children))
    for id_ in remaining:
        with suppress(NotFound):
            before = await change_held(client, partial(client.task, id_), _cancellation)
            children[id_] = before or children[id_]  # it may have begun a map meanwhile
    for child in children.values():
        await cancel_children(client, child)


def _cancellation(child: Task) -> Decision:
    """Return how to cancel a child. A claimed one is told to stop even if its lease has expired: it may still run."""
    is_claimed = job_state.is_held(child, child.queue, now_ms=0)  # in any queue, with any lease
    return child.change(cancel=job_state.ON_REQUEST) if is_claimed else DELETE


def has_ended(child: Task) -> bool:
    """Return whether a child has finished or was cancelled."""
    return child.queue.endswith(job_state.DONE_SUFFIX)


def results_of(ids: Sequence[str], tasks: dict[str, Task]) -> tuple[list[Any], Zones]:
    """Return the results of finished children as JSON types, and the time zones in them."""
    results, zones = [], Zones()
    for number, id_ in enumerate(ids):
        header = job_state.header_of(tasks[id_])
        results.append(header.get(job_state.RESULT))
        for zone, paths in header.get(job_state.RESULT_ZONES, {}).items():
            # Insert the child's index into each path, after the leading "result".
            zones.setdefault(zone, []).extend([[path[0], number, *path[1:]] for path in paths])
    return results, zones
