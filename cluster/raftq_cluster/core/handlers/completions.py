"""Turn a request to complete a job into an ordinary move, delete or release.

A *completion* is a change with ``ChangeOptions.completes``. It gives only the job's result or error.

What happens to the job depends on its current state. This module decides that before the request is checked. The first
rule that applies wins:

- The job has already ended: the completion fails with a version conflict.
- The job is cancelled, and the request has follow-ups such as inserts: the completion fails with a version conflict.
- The job is cancelled: it is released, which ends it as cancelled.
- The completion has an error: the job moves to the dead-letter queue, which counts as an attempt.
- The job has a ``keep`` time: it moves to the done queue, and stays there for that time.
- The job's claimant has sent the request itself (not through a proxy), and the job is not dead-lettered: the job is
  deleted.
- Otherwise the job moves to the done queue, and its key is freed. It is not deleted, because only a delete by the
  claimant counts as a success.

The resulting change or delete is checked like any other, for permissions, quotas and so on. The outcome is translated
back, so the client sees each completion as a change, at its position in the request.
"""

from collections.abc import Callable, Sequence
from itertools import starmap
from typing import Final

from raftq.wire.names import dead_letter_queue, done_queue, prefix_of, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import (
    CHANGE,
    DELETE,
    Failed,
    FailedPart,
    Modified,
    Outcome,
    Refused,
    TaskRow,
)
from raftq_cluster.core.positions import CHANGE_ID, CHANGE_OPTIONS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.functions import kept_for_ms
from raftq_cluster.core.transitions import endings
from raftq_cluster.core.transitions.lifecycle import HIGHEST_COUNT

_COMPLETES: Final = op.ChangeOptions._fields.index("completes")
_NO_VERSION: Final = -1


def is_completion(change: op.Change) -> bool:
    """Return whether a change completes a job. The change may be a plain tuple, so it is read by position."""
    options: Sequence[object] = change[CHANGE_OPTIONS]
    return len(options) > _COMPLETES and bool(options[_COMPLETES])


def run(
    state: State, operation: op.Modify, handler: Callable[[State, op.Modify], Outcome]
) -> Outcome:
    """Turn job completions into plain changes or deletes, then apply or preview them with ``handler``."""
    requested = op.Modify(*operation)
    plain = resolved(state, requested)
    positions = {change[CHANGE_ID]: at for at, change in enumerate(requested.changes)}
    deleted = [state.tasks[delete.id].row() for delete in plain.deletes[len(requested.deletes) :]]
    outcome = handler(state, plain)
    if isinstance(outcome, Refused):
        return outcome._replace(
            failed=tuple([_as_requested(part, positions) for part in outcome.failed])
        )
    assert isinstance(outcome, Modified)
    for row in outcome.changed:
        if row.at <= state.now_ms and is_completion(requested.changes[positions[row.id]]):
            task = state.tasks.get(row.id)
            # Free the key only if the task has really ended. A dead-lettered task keeps its key, and so does a task in
            # a dry run.
            if task is not None and task.has_ended():
                endings.free_key(state, task)
    if not deleted:
        return outcome
    rows = {row.id: row for row in (*outcome.changed, *deleted)}
    return outcome._replace(changed=tuple([rows[id_] for id_ in positions]))


def _as_requested(failed: Failed, positions: dict[str, int]) -> Failed:
    if (
        isinstance(failed, FailedPart)
        and failed.part in (CHANGE, DELETE)
        and failed.id in positions
    ):
        return failed._replace(part=CHANGE, position=positions[failed.id])
    return failed


def resolved(state: State, operation: op.Modify) -> op.Modify:
    """Return the modification with each job completion replaced by an ordinary change or delete."""
    changes = []
    deletes = list(operation.deletes)
    for change in starmap(op.Change, operation.changes):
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
    asked = op.ChangeOptions(*change.options)
    if task.is_cancelled():
        # The job is cancelled, so release it instead of completing it. A worker that is unaware of the cancellation may
        # send other writes that assume success, such as inserts. If the request has other writes, force a version
        # conflict to reject them.
        has_follow_ups = bool(operation.inserts or operation.more)
        version = _NO_VERSION if has_follow_ups else change.version
        return op.Change(
            change.id, version, None, op.DELAY, options=op.ChangeOptions(log=asked.log)
        )
    row = task.row()
    keep_ms = kept_for_ms(state.docs.functions, _home_of(row), row.optional) or change.ms
    is_claimant = row.version > 0 and row.claimant == (operation.claimant or op.ANONYMOUS)
    if (
        change.err
        or keep_ms
        or not is_claimant
        or op.header_of(operation).by
        or task.is_dead_lettered()
    ):
        return as_move(change, row, keep_ms)
    options = op.DeleteOptions(result=asked.result, seen=asked.seen, log=asked.log)
    return op.Delete(change.id, change.version, options)


def as_move(change: op.Change, row: TaskRow, keep_ms: int) -> op.Change:
    """Convert a job completion to a move: to the done queue, or to the dead-letter queue if the job has failed.

    ``service/access/opa`` also uses this to find out in advance which permissions a completion needs. The completion
    may later become a delete or a release instead. The permissions for the move, plus the permission ``change``, cover
    those cases too.
    """
    asked = op.ChangeOptions(*change.options)
    if change.err:
        queue = dead_letter_queue(_home_of(row))
        attempt = min(row.attempt + 1, HIGHEST_COUNT)
        return op.Change(
            change.id,
            change.version,
            queue,
            op.DELAY,
            attempt=attempt,
            err=change.err,
            options=op.ChangeOptions(result=asked.result, log=asked.log),
        )
    options = op.ChangeOptions(
        result=asked.result, seen=asked.seen, job_header=asked.job_header, log=asked.log
    )
    queue = done_queue(_home_of(row))
    return op.Change(change.id, change.version, queue, op.DELAY, keep_ms, err="", options=options)


def _home_of(row: TaskRow) -> str:
    """Return the queue in which a task runs, even if the task is now in a dead-letter or done queue.

    The task's ``origin`` is ignored if it has another prefix, because another shard may own that prefix.
    """
    is_near = row.origin != "" and prefix_of(row.origin) == prefix_of(row.queue)
    return work_queue_of(row.queue, row.origin if is_near else "")
