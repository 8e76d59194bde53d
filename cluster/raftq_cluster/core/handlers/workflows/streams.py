"""Check and apply *emits*: the parts of a modification that append a run's output to its task's stream.

Only the worker that holds the task may emit. Each emit has an offset: the number of records written since the task was
claimed. A wrong offset is refused, so a stream has no gaps and no duplicates.

Marker records tell readers that earlier output is obsolete:

- When a job is claimed again, ``owned_logs.begin_attempt`` writes a retry marker, unless the offset is 0.
- If the next claim will continue the job and not retry it, the output must stay valid. So the worker first emits
  ``mark="keep"``, which resets the offset to 0. The next claim then writes no retry marker.
- For a workflow, the worker writes the markers, because only the worker knows which steps run again or have no result.

A stream keeps only its newest ``MAX_STREAM_BYTES``, and drops older output instead of failing the run. A retry or
restart keeps the stream's contents, because readers may still need the last chunks. ``endings.postpone_collection``
keeps the stream after the task's end.
"""

from collections.abc import Container, Iterator

from raftq.wire.names import MAX_STREAM_BYTES
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import parent_step_of
from raftq_cluster.core.handlers.workflows.task_logs import failed_part
from raftq_cluster.core.log_records import DISCARD, MESSAGE_BYTES, OUTPUT, RETRY, STREAM, LogRecord
from raftq_cluster.core.outcomes import CLAIMED, EMIT, MISSING, POSITION, FailedPart
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import child_streams, owned_logs


def _count_of(emit: op.Emit) -> int:
    return len(emit.chunks) + (1 if emit.mark in (RETRY, DISCARD) else 0)


def _bytes_of(emit: op.Emit, step: str) -> int:
    head_bytes = MESSAGE_BYTES + len(step.encode())
    return head_bytes * _count_of(emit) + sum([len(chunk) for chunk in emit.chunks])


def added_bytes(state: State, operation: op.Modify) -> Iterator[tuple[str, int]]:
    """Yield a task's id and a number of bytes for each append that a modification's emits make to a stream."""
    for emit in op.more_of(operation).emits:
        yield emit.id, _bytes_of(emit, emit.step)
        task = None if emit.step else state.tasks.get(emit.id)
        if task is not None and (parent := child_streams.receiver_of(state, task)):
            yield parent.id, _bytes_of(emit, parent_step_of(task.shared.optional))


def failures(state: State, operation: op.Modify, hidden: Container[str]) -> list[FailedPart]:
    """Check a modification's emits (appends to a task's output stream), and return those that fail.

    Treat a task as missing if its id is in ``hidden``.
    """
    failed = list[FailedPart]()
    counts: dict[str, int] = {}  # task id -> records added by earlier emits of this request
    for index, emit in enumerate(op.more_of(operation).emits):
        task = None if emit.id in hidden else state.tasks.get(emit.id)
        logs = state.logs_of(emit.id)
        earlier = counts.get(emit.id, 0)
        counts[emit.id] = earlier + _count_of(emit)
        if task is None:
            reason = MISSING
        elif (
            not operation.is_from(task.last_claimant())
            or emit.claims != task.work.claims
            or task.has_ended()
        ):
            reason = CLAIMED
        elif emit.offset != logs.stream.end - logs.attempt_start + earlier:
            reason = POSITION
        else:
            continue
        failed.append(failed_part(EMIT, index, emit.id, reason, task))
    return failed


def write(state: State, operation: op.Modify) -> None:
    """Append a modification's output chunks to their tasks' streams.

    Call this before applying the modification's changes and deletes, because a change or delete may end such a task.
    """
    for emit in op.more_of(operation).emits:
        task = state.tasks[emit.id]
        is_marked = emit.mark in (RETRY, DISCARD)
        records = [LogRecord(emit.mark, state.now_ms, name=emit.step)] if is_marked else []
        records += [LogRecord(OUTPUT, state.now_ms, chunk, emit.step) for chunk in emit.chunks]
        if records:
            owned_logs.append_records(state, task, records)
            _trim(state, task)
            # The parent has one step for the child, so it could not tell the child's own steps apart.
            if not emit.step and (parent := child_streams.copy_to_parent(state, task, records)):
                _trim(state, parent)
        if emit.mark == "keep":
            owned_logs.begin_attempt(state, task, is_retry=False)


def _trim(state: State, task: Task) -> None:
    position = state.logs_of(task.id).start_of_newest(MAX_STREAM_BYTES)
    owned_logs.trim_log(state, task, STREAM, position)
