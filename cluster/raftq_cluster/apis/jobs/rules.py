"""Decide what a cancellation or a requeue does to one task. Pure.

This implements the columns "cancel" and "requeue" of the manual's table "What each action does in each state". The
state machine can still refuse a requeue, for example if a newer job has taken the job's key.
"""

from typing import Final, NamedTuple

from msgspec import UNSET

from raftq.safe_text.command_line import command_line
from raftq.safe_text.printable import truncated
from raftq.wire import documents as wire
from raftq.wire import jobs as api
from raftq.wire.journal.entries import failed_child_refusal
from raftq.wire.names import SQS_PREFIX, is_done_queue, work_queue_of
from raftq_cluster.core.handlers.undo import can_return
from raftq_cluster.core.queries import KeepingRow
from raftq_cluster.service.protocol.jobs import without_outcome

IMPOSSIBLE_VERSION: Final = wire.MAX_COUNTER
_PROXY: Final = ".proxy"
_MAX_CLAIMANT_BYTES: Final = 64
_STATE_TEXTS: Final = {
    "blocked": "is waiting for other tasks, and has not run",
    "finished": "has already finished",
    "cancelled": "is already cancelled",
    "failed": "has already failed",
}


class Plan(NamedTuple):
    """The modification to apply to one task, if any, and the result to report if it succeeds."""

    result: api.ActionResult
    modification: wire.ModifyRequest | None = None


def unchanged(id_: str, why: str) -> Plan:
    """Return the plan to leave a task alone. ``why`` continues the sentence "task ID …"."""
    return Plan(api.ActionResult(id=id_, outcome="unchanged", detail=f"task {id_} {why}"))


def refused(id_: str, detail: str, *, needs_fork: bool = False) -> Plan:
    """Return the plan to refuse the action on a task."""
    return Plan(api.ActionResult(id=id_, outcome="refused", detail=detail, needs_fork=needs_fork))


def probe(id_: str) -> wire.ModifyRequest:
    """Return a modification that always fails, and so changes nothing.

    Send it with an idempotency key to get the stored outcome of an earlier request with that key.
    """
    return wire.ModifyRequest(depends=[wire.Target(id=id_, version=IMPOSSIBLE_VERSION)])


def function_of(task: wire.Task) -> str:
    """Return the queue in which a task runs, even if it is dead-lettered or has ended."""
    return work_queue_of(task.queue, task.origin)


def likeness(task: wire.Task) -> object:
    """Return a grouping key: tasks with equal keys are cancelled or requeued alike, so they can be batched.

    Return None if a task cannot be batched, because its treatment depends on other tasks or on further data.
    """
    if task.was_due and not task.replaced:
        return task.queue
    if task.claimant or task.after or task.parent or task.cancelled or task.kind == "workflow":
        return None
    has_users = bool(task.key or task.after_needs)
    return (
        task.queue,
        task.origin,
        task.kind,
        task.state,
        task.reason_code,
        has_users,
        task.replaced,
        not task.claims,
    )


def acting_on(task: wire.Task, claimant: str) -> wire.ModifyRequest:
    """Return an empty modification that may change a task even while a worker holds it.

    The modification is attributed to ``claimant``, and never to the task's holder.
    """
    if not task.claimant:
        return wire.ModifyRequest(claimant=claimant)
    # The caller may itself be the task's holder, as when a step cancels its own workflow. In that case, add a suffix to
    # the caller's name, so that the change is not attributed to the holder.
    if claimant == task.claimant:
        claimant = truncated(claimant, _MAX_CLAIMANT_BYTES - len(_PROXY)) + _PROXY
    return wire.ModifyRequest(claimant=task.claimant, by=claimant)


def cancellation(task: wire.Task, request: api.CancelRequest, keeping: KeepingRow) -> Plan:
    """Return the plan to cancel a task. ``keeping`` describes its queue."""
    if is_done_queue(task.queue) or task.cancelled:
        return unchanged(task.id, _STATE_TEXTS.get(task.state or "", "has already ended"))
    # Choose between marking the task as cancelled and deleting it. A job is marked, because the jobs that wait for it
    # would treat a deletion as a success. A plain task is deleted, because nothing else stops its worker. A task that
    # might be a job is marked too, because a job looks like a plain task until a worker declares its function.
    may_be_job = api.may_be_function(function_of(task)) and task.state != "running"
    is_marked = task.kind or task.key or task.after_needs or may_be_job
    if not (is_marked or (keeping.undo_ms and task.state != "running")):
        return deletion(task, request)
    change = wire.Change(id=task.id, version=task.version, cancel=api.ON_REQUEST)
    if not is_marked:  # the setting must not change which permission is needed
        change.reason_code = "deleted"
    modification = acting_on(task, request.claimant)
    modification.changes = [change]
    # As in ``undo.is_undoable``. A replaced task would be refused.
    is_final = task.after or task.kind == "workflow" or task.parent or task.replaced
    undoable = keeping.can_undo and not is_final and can_return(task.queue, task.origin)
    return Plan(api.ActionResult(id=task.id, outcome="cancelled", undoable=undoable), modification)


def deletion(task: wire.Task, request: api.CancelRequest) -> Plan:
    """Return the plan to cancel a task by deleting it."""
    modification = acting_on(task, request.claimant)
    modification.deletes = [wire.Delete(id=task.id, version=task.version)]
    return Plan(api.ActionResult(id=task.id, outcome="deleted"), modification)


def cancel_requested(workflow: wire.Task) -> api.ActionResult:
    """Return the result of cancelling a workflow that has started.

    Such a workflow does not end at once. It receives the cancellation as a message, which a worker must process.
    """
    worker = (
        "a worker with compatible code" if workflow.reason_code == "incompatible" else "a worker"
    )
    detail = (
        f"the workflow {workflow.id} ends when {worker} has run its compensations,"
        " unless its code catches the cancellation"
    )
    return api.ActionResult(id=workflow.id, outcome="cancel_requested", detail=detail)


def undo(task: wire.Task, request: api.RequeueRequest) -> Plan:
    """Return the plan to undo the cancellation of a task; see ``core.handlers.undo``."""
    if not task.cancelled:
        return unchanged(task.id, "is not cancelled")
    if not is_done_queue(task.queue):
        return refused(
            task.id, f"the job {task.id} cannot be restored: its function has not ended yet"
        )
    if not task.was_due:
        advice = "If it was a dead letter, requeue it without the state cancelled"
        return unchanged(task.id, f"has ended in a way that cannot be undone. {advice}")
    change = wire.Change(id=task.id, version=task.version, queue=request.to or function_of(task))
    modification = wire.ModifyRequest(claimant=request.claimant, changes=[change])
    return Plan(api.ActionResult(id=task.id, outcome="requeued"), modification)


def requeue(task: wire.Task, request: api.RequeueRequest) -> Plan:
    """Return the plan to requeue a task. If the task has ended, it must have been read with its ``job_header``.

    For a workflow, the caller must also check ``requeue_refusal``, which says whether a requeue would run any step.
    """
    own = function_of(task)
    queue = request.to or own
    if task.kind == "workflow" and queue != own:
        cancel = command_line("raftq cancel", task.id)
        return refused(task.id, f"{task.id} is a workflow, and cannot move. To end it: {cancel}")
    if task.cancelled and not is_done_queue(task.queue):
        return refused(
            task.id, f"the job {task.id} cannot be requeued: its function has not ended yet"
        )
    if task.cancelled and task.state == "failed":
        # This is a failed child of a workflow. Do not requeue it, because the workflow may already have reacted to the
        # failure by undoing its work.
        return refused(task.id, failed_child_refusal(task.id, task.parent or ""))
    # A blocked or running task needs no requeue. Nor does a waiting or suspended task, unless it moves to another queue
    # or is a workflow whose failed step awaits a retry. (Such a workflow is "waiting" if a message has woken it.)
    if task.state in ("blocked", "running") or (
        task.state in ("waiting", "suspended")
        and queue == task.queue
        and task.reason_code != "step_failed"
    ):
        return unchanged(
            task.id, _STATE_TEXTS.get(task.state, f"has not failed: it is {task.state}")
        )
    # Normally keep the task's claim count: a reset would let the job expire, as if it had never been claimed. Reset the
    # count only in an SQS queue, where the redrive policy dead-letters tasks with too many claims.
    change = wire.Change(
        id=task.id,
        version=task.version,
        queue=queue,
        delay_ms=0,
        attempt=0,
        err="",
        reset_claims=queue.startswith(SQS_PREFIX),
        job_header=without_outcome(task.job_header or b"") if is_done_queue(task.queue) else UNSET,
    )
    modification = wire.ModifyRequest(claimant=request.claimant, changes=[change])
    return Plan(api.ActionResult(id=task.id, outcome="requeued"), modification)
