"""Turn a request to complete a job into an ordinary move, delete, release or delay.

A *completion* is a change with ``ChangeOptions.completes``. It gives only the job's result or error.

What happens to the job depends on its current state. This module decides that before the request is checked. The first
rule that applies wins:

- The job has already ended: the completion fails with a version conflict.
- The job is cancelled, and the request has follow-ups such as inserts: the completion fails with a version conflict.
- The job is cancelled: it is released, which ends it as cancelled.
- The completion asks for a retry, and the job has attempts left: it is delayed; see ``retries``.
- The completion has an error: the job moves to the dead-letter queue, which counts as an attempt.
- The job has a ``keep`` time: it moves to the done queue, and stays there for that time.
- The job's claimant has sent the request itself (not through a proxy), and the job is not dead-lettered: the job is
  deleted.
- Otherwise the job moves to the done queue, and its key is freed. It is not deleted, because only a delete by the
  claimant counts as a success.

The resulting change or delete is checked like any other, for permissions, quotas and so on. The outcome is translated
back, so the client sees each completion as a change, at its position in the request.
"""

from collections.abc import Sequence
from typing import Final

from raftq.wire.names import MAX_ATTEMPT, dead_letter_queue, done_queue, prefix_of, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.jobs import retries
from raftq_cluster.core.outcomes import (
    CHANGE,
    DELETE,
    Failed,
    Modified,
    TaskRow,
)
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.functions import kept_for_ms
from raftq_cluster.core.transitions import endings

_NO_VERSION: Final = -1


def is_completion(change: op.Change) -> bool:
    """Return whether a change completes a job."""
    return change.options is not None and change.options.completes


def resolved(state: State, operation: op.Modify) -> op.Modify:
    """Return the modification with each job completion replaced by an ordinary change or delete."""
    changes = []
    deletes = list(operation.deletes)
    for change in operation.changes:
        part = _part_for(state, operation, change) if is_completion(change) else change
        if isinstance(part, op.Delete):
            deletes.append(part)
        else:
            changes.append(part)
    return operation._replace(changes=changes, deletes=deletes)


def _part_for(state: State, operation: op.Modify, change: op.Change) -> op.Change | op.Delete:
    task = state.tasks.get(change.id)
    if task is None or task.has_ended():
        return op.Change(change.id, _NO_VERSION)
    asked = change.options_or_default
    if task.is_cancelled():
        # The job is cancelled, so release it instead of completing it. A worker that is unaware of the cancellation may
        # send other writes that assume success, such as inserts. If the request has other writes, force a version
        # conflict to reject them.
        has_follow_ups = bool(operation.inserts or operation.more)
        version = _NO_VERSION if has_follow_ups else change.version
        return op.Change(
            change.id,
            version,
            None,
            op.DELAY,
            options=op.ChangeOptions(log=asked.log, cost=asked.cost),
        )
    if (
        change.err
        and asked.retries
        and (retry := retries.next_attempt(state, task, change)) is not None
    ):
        return retry
    row = task.row()
    keep_ms = kept_for_ms(state.docs.functions, _home_of(row), row.optional) or change.ms
    if (
        keep_ms
        or change.err
        or task.is_dead_lettered()
        or not operation.is_from(task.last_claimant())
    ):
        return as_move(change, row, keep_ms)
    options = op.DeleteOptions(result=asked.result, seen=asked.seen, log=asked.log, cost=asked.cost)
    return op.Delete(change.id, change.version, options)


def as_move(change: op.Change, row: TaskRow, keep_ms: int) -> op.Change:
    """Convert a job completion to a move: to the done queue, or to the dead-letter queue if the job has failed.

    ``service/access/opa`` also uses this to find out in advance which permissions a completion needs. The completion
    may later become a delete, a release or a retry instead. The permissions for the move, plus the permission
    ``change``, cover those cases too.
    """
    asked = change.options_or_default
    if change.err:
        queue = dead_letter_queue(_home_of(row))
        attempt = min(row.attempt + 1, MAX_ATTEMPT)
        return op.Change(
            change.id,
            change.version,
            queue,
            op.DELAY,
            attempt=attempt,
            err=change.err,
            options=op.ChangeOptions(result=asked.result, log=asked.log, cost=asked.cost),
        )
    options = op.ChangeOptions(
        result=asked.result,
        seen=asked.seen,
        job_header=asked.job_header,
        log=asked.log,
        cost=asked.cost,
    )
    queue = done_queue(_home_of(row))
    return op.Change(change.id, change.version, queue, op.DELAY, keep_ms, err="", options=options)


def _home_of(row: TaskRow) -> str:
    """Return the queue in which a task runs, even if the task is now in a dead-letter or done queue.

    The task's ``origin`` is ignored if it has another prefix, because another shard may own that prefix.
    """
    is_near = row.origin != "" and prefix_of(row.origin) == prefix_of(row.queue)
    return work_queue_of(row.queue, row.origin if is_near else "")


def failures_as_requested(requested: op.Modify, failed: Sequence[Failed]) -> list[Failed]:
    """Report each failed change or completion as a change, at its position in the request."""
    positions = {change.id: at for at, change in enumerate(requested.changes)}
    return [
        part._replace(part=CHANGE, position=positions[part.id])
        if part.part in (CHANGE, DELETE) and part.id in positions
        else part
        for part in failed
    ]


def deleted_rows(state: State, requested: op.Modify, plain: op.Modify) -> list[TaskRow]:
    """Return the rows of the jobs whose completions have become deletes in ``plain``. Call this before the commit."""
    deletes = plain.deletes[len(requested.deletes) :]
    return [state.tasks[delete.id].row() for delete in deletes] if deletes else []


def with_deleted(requested: op.Modify, outcome: Modified, deleted: Sequence[TaskRow]) -> Modified:
    """Show the ``deleted_rows`` among the changed rows, in the order of the request."""
    rows = {row.id: row for row in (*outcome.changed, *deleted)}
    return outcome._replace(changed=tuple([rows[change.id] for change in requested.changes]))


def free_keys(state: State, requested: op.Modify, outcome: Modified) -> None:
    """Free the keys of the completed jobs that have ended, and are not kept. A dead-lettered job keeps its key."""
    if not_kept := [row.id for row in outcome.changed if row.at <= state.now_ms]:
        completed = {change.id for change in requested.changes if is_completion(change)}
        for id_ in not_kept:
            task = state.tasks.get(id_)
            if id_ in completed and task is not None and task.has_ended():
                endings.free_key(state, task)
