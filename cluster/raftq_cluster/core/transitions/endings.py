"""Report a task's end to its dependents and its parent, and keep an ended task for as long as others need it."""

from typing import Final

from raftq_cluster.core.field_types import WORKFLOW, OptionalFields, key_of, owes_outcome
from raftq_cluster.core.log_records import OUTCOME, LogRecord
from raftq_cluster.core.rules import REMEMBERS_TOKENS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.indexes.job_links import Failure, need_name
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_fields import work_of
from raftq_cluster.core.tables.task_logs import STREAM_KEEP_MS
from raftq_cluster.core.transitions import contents, owned_logs, placement

# A child task's error text is cut to this length in the message to its parent.
MAX_OUTCOME_CHARS: Final = 4_000
# An ended task that other tasks still need is kept beyond its ``keep_ms``. Whether it is still needed is checked again
# when the time since its end has doubled. The wait between two checks stays within these bounds.
MIN_RECHECK_MS: Final = 60_000
MAX_RECHECK_MS: Final = 3_600_000
# For each reason code of a cancelled task, the words that complete the message "its dependency ID ...". Tasks that
# depend on the cancelled task get that message.
_HOW_IT_ENDED: Final = {
    "deleted": "was deleted",
    "expired": "has expired",
    "replaced": "was replaced",
    "failed": "has failed",
    "leases_expired": "has failed",
}


def announce_end(state: State, task: Task, is_done: bool, result: bytes, token: str = "") -> None:
    """Tell a task's dependents and its parent that the task has ended. Called exactly once for each end of a task.

    A task ends in one of two ways:

    - It moves to a done queue, which keeps finished tasks. ``is_done`` is then True.
    - It is deleted from any other queue. ``is_done`` is then True only if the worker that holds the task deletes it.

    The task has succeeded if ``is_done`` is True and the task is not cancelled or dead-lettered. If it has not, the
    dependents that are cancelled name ``token``.
    """
    has_dependents = task.id in state.links.dependents
    is_child = owes_outcome(task.shared.optional)
    if not (has_dependents or is_child):
        return
    has_succeeded = is_done and not (task.is_cancelled() or task.is_dead_lettered())
    # Only record the end here. ``unblocking`` updates the dependents later, a limited number per log entry.
    if has_dependents:
        state.links.end(task.id)
        if not has_succeeded:
            token = token if state.rules >= REMEMBERS_TOKENS.log_format else ""
            state.links.fail(failure_of(state, task)._replace(token=token))
    if is_child:
        _post_outcome(state, task, has_succeeded, result)


def failure_of(state: State, task: Task) -> Failure:
    """Describe the end of a task that has not succeeded."""
    fields = OptionalFields(*task.shared.optional)
    how = "was replaced" if fields.replaced else "was deleted"
    if fields.cancelled:
        how = _HOW_IT_ENDED.get(fields.reason_code, "was cancelled")
    return Failure(task.id, task.seq, state.seq, how, fields.key_queue, fields.key)


def parent_of(state: State, task: Task) -> Task | None:
    """Return the parent workflow that waits for the outcome of ``task``; None if there is none or it was deleted."""
    if not owes_outcome(task.shared.optional):
        return None
    fields = OptionalFields(*task.shared.optional)
    parent = state.tasks.get(fields.parent)
    is_same = (
        parent is not None and OptionalFields(*parent.shared.optional).stamp == fields.parent_stamp
    )
    return parent if is_same else None


def resumer_of(state: State, task: Task) -> Task | None:
    """Return the parent of a failed child workflow, if the parent could still resume the child. Otherwise return None.

    The parent must still be in the run in which the child failed: a restart begins a new run. In addition:

    - An unfinished parent can resume the child, unless the parent has failed with the reason code ``needs_fork``.
    - An ended parent can resume the child only if the parent is itself a failed child that can be resumed.
    """
    fields = OptionalFields(*task.shared.optional)
    parent = state.tasks.get(fields.parent) if fields.resumed_by else None
    if parent is None or _run_of(state, parent) != fields.resumed_by:
        return None
    own = OptionalFields(*parent.shared.optional)
    can_continue = own.resumed_by != 0 if parent.has_ended() else own.reason_code != "needs_fork"
    return parent if can_continue else None


def _run_of(state: State, parent: Task) -> int:
    """Return a number that identifies a parent's current run, and so changes with each restart."""
    stamp: int = OptionalFields(*parent.shared.optional).stamp
    return stamp + state.logs_of(parent.id).journal.start


def _post_outcome(state: State, child: Task, has_succeeded: bool, result: bytes) -> None:
    """Send a child's outcome to its parent's inbox, and unlink the two.

    After a failure, free the child's key so that the parent can try again.
    """
    fields = OptionalFields(*child.shared.optional)
    parent = parent_of(state, child)
    code = text = ""
    if not has_succeeded:
        code = (fields.reason_code or "cancelled") if fields.cancelled else "deleted"
        has_error = code in ("failed", "leases_expired", "deleted")
        text = (has_error and child.shared.err[:MAX_OUTCOME_CHARS]) or fields.cancelled
    if child.has_ended():  # a child that is being deleted needs no update
        frees_key = not has_succeeded and fields.key != ""
        contents.set_fields(state, child, parent_stamp=0, replaced=fields.replaced or frees_key)
        can_resume = code == "failed" and child.shared.kind == WORKFLOW
        if can_resume and parent is not None and not parent.has_ended():
            contents.set_fields(state, child, resumed_by=_run_of(state, parent))
    if parent is not None:  # an ended parent gets the outcome too, because it can be requeued
        has_output = fields.parent_step and owned_logs.has_stream(state, child)
        step = fields.parent_step if has_output else ""
        outcome = LogRecord(
            OUTCOME, state.now_ms, result, step, child.id, reason_code=code, text=text
        )
        owned_logs.post(state, parent, outcome)


def free_key(state: State, task: Task) -> None:
    """Release the key of an ended task, so that a new task can use it."""
    if key_of(task.shared.optional):
        contents.set_fields(state, task, replaced=True)


def postpone_collection(state: State, task: Task) -> bool:
    """If an ended task is still needed, postpone its deletion, free its key, and return True.

    The task is still needed in any of these cases:

    - An unfinished task needs its result.
    - It is a failed child workflow that its parent could resume.
    - It has an output stream, and ended less than ``STREAM_KEEP_MS`` ago.

    The caller must have removed the task from the ready list. The task's version and end time do not change.
    """
    until_ms = task.modified + STREAM_KEEP_MS if owned_logs.has_stream(state, task) else 0
    if need_name(task) in state.links.needed or resumer_of(state, task) is not None:
        age_ms = state.now_ms - task.modified
        until_ms = state.now_ms + min(max(age_ms, MIN_RECHECK_MS), MAX_RECHECK_MS)
    if not (task.has_ended() and until_ms > state.now_ms):
        return False
    free_key(state, task)
    contents.uncount_contents(state, task)
    task.at = until_ms
    task.work = work_of(task.row()._replace(claimant=""), task.work.place)
    contents.count_contents(state, task)
    placement.add_waiting(state, task)
    return True
