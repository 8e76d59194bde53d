"""Check and apply the emits of a modification, which add a run's output to its task's stream.

Only the holder emits. An emit says how many records its claim has added before, so a stream has no gaps and no
duplicates, and the holder need not read it first. ``State.begin_attempt`` starts that count, and marks the retry of a job.
The holder of a workflow marks the retries of its steps, because only it knows which of them run again.

A stream is never trimmed, so that a reader can resume anywhere. ``State.keep`` keeps it after the task's end.
"""

from collections.abc import Container
from itertools import starmap

from raftq.wire.names import MAX_STREAM_BYTES
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.task_logs import caller_of, failed_part, is_holder
from raftq_cluster.core.log_records import MAIL_BYTES, OUTPUT, RETRY, LogRecord
from raftq_cluster.core.outcomes import CLAIMED, EMIT, MISSING, POSITION, FailedPart, Refused
from raftq_cluster.core.state import State


def _count_of(emit: op.Emit) -> int:
    return len(emit.chunks) + (1 if emit.retry else 0)


def bytes_of(emit: op.Emit) -> int:
    """Return what an emit adds to its stream."""
    head_bytes = MAIL_BYTES + len(emit.step.encode())
    return head_bytes * _count_of(emit) + sum([len(chunk) for chunk in emit.chunks])


def failures(state: State, operation: op.Modify, hidden: Container[str]) -> list[FailedPart]:
    """Return the emits that fail their checks. The tasks with the ids in ``hidden`` count as missing."""
    caller, failed = caller_of(operation), list[FailedPart]()
    counts: dict[str, int] = {}  # of the records of earlier emits, by task id
    for index, emit in enumerate(starmap(op.Emit, op.more_of(operation).emits)):
        task = None if emit.id in hidden else state.tasks.get(emit.id)
        logs, earlier = state.logs_of(emit.id), counts.get(emit.id, 0)
        counts[emit.id] = earlier + _count_of(emit)
        if task is None:
            reason = MISSING
        elif not is_holder(task, caller) or emit.claims != task.work.claims or task.has_ended():
            reason = CLAIMED
        elif emit.offset != logs.stream.end - logs.attempt_start + earlier:
            reason = POSITION
        else:
            continue
        failed.append(failed_part(EMIT, index, emit.id, reason, task))
    return failed


def refusal(state: State, operation: op.Modify) -> Refused | None:
    """Refuse emits that exceed the limit of a stream. Marks have as much again, so that a step can still be retried."""
    sizes: dict[str, int] = {}
    for emit in starmap(op.Emit, op.more_of(operation).emits):
        size_bytes = sizes.get(emit.id, state.logs_of(emit.id).stream_bytes) + bytes_of(emit)
        sizes[emit.id] = size_bytes
        if size_bytes > MAX_STREAM_BYTES * (1 if emit.chunks else 2):
            detail = (
                f"the stream of {emit.id} would have {size_bytes} bytes,"
                f" and max_stream_bytes is {MAX_STREAM_BYTES}"
            )
            return Refused(
                "too_large", detail, limit_name="max_stream_bytes", limit=MAX_STREAM_BYTES
            )
    return None


def write(state: State, operation: op.Modify) -> None:
    """Apply the emits. Call this before the other parts, which may end their tasks."""
    for emit in starmap(op.Emit, op.more_of(operation).emits):
        records = [LogRecord(RETRY, state.now_ms, name=emit.step)] if emit.retry else []
        records += [LogRecord(OUTPUT, state.now_ms, chunk, emit.step) for chunk in emit.chunks]
        if records:
            state.append_records(state.tasks[emit.id], records)
