"""Check and apply a modification's writes to task logs: appends and trims. ``tables/task_logs`` describes the logs.

A journal must have one writer and no gaps. To ensure that, each append carries two numbers that are checked: how often
the task has been claimed (``claims``), and the journal position to write at. An append neither checks nor changes the
task's version, so it cannot conflict with a lease renewal. A worker whose lease has expired can still append until
another client claims the task.

An append with ``claims=0`` is for a task that was never claimed, such as a newly forked workflow. The same modification
may insert that task. If two clients append like this at once, the position check refuses one of them.

Trims and appends are applied before the modification's other parts. So one modification can write a workflow's last
entries and then end the workflow.
"""

from collections.abc import Container, Sequence
from typing import Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.core.log_records import ENTRY, LogRecord
from raftq_cluster.core.outcomes import (
    APPEND,
    CANCELLED,
    CLAIMED,
    MISSING,
    POSITION,
    TRIM,
    FailedPart,
    Refused,
)
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_fields import shared_of
from raftq_cluster.core.transitions import contents, owned_logs, placement

_SAME_LOG_TWICE: Final = Refused("invalid", "a modification trims the same log twice")


def refusal(operation: op.Modify) -> Refused | None:
    """Refuse a modification that trims a log twice, which would count the freed space twice."""
    trims = op.more_of(operation).trims
    is_distinct = len({(trim.id, trim.log) for trim in trims}) == len(trims)
    return None if is_distinct else _SAME_LOG_TWICE


def failures(
    state: State, operation: op.Modify, hidden: Container[str], duplicates: Container[int]
) -> list[FailedPart]:
    """Return the appends and trims that fail their checks.

    ``hidden`` has the ids of tasks that the caller may not see, or that are not in their ``expected_queue``.
    ``duplicates`` has the positions of inserts that add no task. All these tasks are treated as missing.
    """
    more = op.more_of(operation)
    failed = list[FailedPart]()
    inserted = {insert.id for at, insert in enumerate(operation.inserts) if at not in duplicates}
    counts: dict[str, int] = {}  # task id -> number of appends so far in this request
    for index, append in enumerate(more.appends):
        task = None if append.id in hidden else state.tasks.get(append.id)
        if task is not None:
            reason = _why_no_append(state, task, operation, append.claims)
        else:
            reason = (
                ""
                if append.id in inserted and append.id not in state.tasks and not append.claims
                else MISSING
            )
        if not reason and append.position != state.logs_of(append.id).journal.end + counts.get(
            append.id, 0
        ):
            reason = POSITION
        counts[append.id] = counts.get(append.id, 0) + 1
        if reason:
            failed.append(failed_part(APPEND, index, append.id, reason, task))
    for index, trim in enumerate(more.trims):
        task = None if trim.id in hidden else state.tasks.get(trim.id)
        if task is None:
            failed.append(failed_part(TRIM, index, trim.id, MISSING, task))
        elif not operation.is_from(task.last_claimant()):
            failed.append(failed_part(TRIM, index, trim.id, CLAIMED, task))
        elif trim.position > state.logs_of(trim.id).log(trim.log).end:
            failed.append(failed_part(TRIM, index, trim.id, POSITION, task))
    return failed


def _why_no_append(state: State, task: Task, operation: op.Modify, claims: int) -> str:
    """Return why the caller may not append to a task's journal, or ""."""
    may_write = operation.is_from(task.last_claimant()) if claims else not task.is_held()
    if not may_write or claims != task.work.claims:
        return CLAIMED
    # Refuse the first journal entry of a cancelled task. The task had no journal when it was cancelled, so the
    # cancellation assumed that no workflow step has to be undone.
    return CANCELLED if task.is_cancelled() and not state.has_journal(task) else ""


def failed_part(part: str, index: int, id_: str, reason: str, task: Task | None) -> FailedPart:
    """Return the ``FailedPart`` that tells the client why a write to a task's log was refused."""
    if task is None:
        return FailedPart(part, index, id_, reason)
    if reason == CLAIMED and task.is_held():
        return FailedPart(part, index, id_, reason, task.version, task.holder(), task.at)
    return FailedPart(part, index, id_, reason, task.version)


def write_to_existing(state: State, operation: op.Modify) -> list[op.Append]:
    """Apply a modification's log trims, and its appends to existing tasks.

    Return the remaining appends. The caller passes them to ``append_all`` once it has inserted their tasks.
    """
    more = op.more_of(operation)
    for trim in more.trims:
        owned_logs.trim_log(state, state.tasks[trim.id], trim.log, trim.position)
    appends = list(more.appends)
    append_all(state, [append for append in appends if append.id in state.tasks])
    return [append for append in appends if append.id not in state.tasks]


def append_all(state: State, appends: Sequence[op.Append]) -> None:
    """Append entries to the journals of existing tasks. A task that gets a journal becomes a workflow."""
    for append in appends:
        task = state.tasks[append.id]
        if task.shared.kind != WORKFLOW:
            state.save(task)
            contents.uncount_contents(state, task)
            task.shared = shared_of(task.row()._replace(kind=WORKFLOW))
            contents.count_contents(state, task)
            state.workflows.add(task, state.logs_of(append.id).status)
        owned_logs.append_record(state, task, LogRecord(ENTRY, state.now_ms, append.value))
        if append.only_signals != state.logs_of(append.id).only_signals:
            logs = owned_logs.open_logs(state, task)
            logs.set_only_signals(append.only_signals)
            owned_logs.count_logs(state, task, logs, 1)
        placement.note_workflow_start(state, task)
