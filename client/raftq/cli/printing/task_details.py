"""Format one task for ``raftq get``: a labelled line for each field, with long values and tracebacks indented."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from msgspec import Raw
from msgspec.json import decode

from raftq.cli.printing.columns import task_state
from raftq.cli.printing.value_output import json_text, stored_value, value_text
from raftq.cli.times import local_clock
from raftq.jobs.job_state import PROGRESS
from raftq.model.tasks import has_lease
from raftq.wire.durations import format_duration
from raftq.wire.job_header import raw_result
from raftq.wire.jobs import PRUNED
from raftq.wire.names import is_done_queue, work_queue_of
from raftq.wire.sizes import LARGE_BYTES

if TYPE_CHECKING:
    from raftq import Task
    from raftq.wire.diagnosis import Reason

_LINE_CHARS: Final = 100  # longer values are spread over several lines


def task_details(task: "Task", reason: "Reason", now_ms: int) -> Iterator[tuple[str, str]]:
    """Yield the label and text of each field.

    ``reason`` says why the task is not running; ``now_ms`` is the log time.
    """
    header = decode(task.job_header_json or b"{}", type=dict[str, Raw])
    yield "id", f"{task.id}, version {task.version}"
    yield "queue", work_queue_of(task.queue) if is_done_queue(task.queue) else task.queue
    if task.key:
        yield "key", task.key + (", which a later task has now" if task.replaced else "")
    yield from _optional_fields(task)
    if is_done_queue(task.queue):
        yield from _ended_job_fields(task)
    elif task.cancelled:
        yield "state", "cancelled, and its function has not ended yet"
    else:
        yield from _state_fields(task, reason, now_ms)
    if task.claimant and task.claims:
        yield "claimant", task.claimant
    if task.origin:
        yield "failed in", task.origin
    yield "attempts", str(task.attempt)
    yield "claims", str(task.claims)
    if task.expired_leases:
        yield "leases", f"{task.expired_leases} expired in a row"
    if (progress := _format_value(header.pop(PROGRESS, None))) != "null":
        yield "progress", progress
    yield "created", f"{local_clock(task.created)}, {format_duration(now_ms - task.created)} ago"
    yield "changed", f"{local_clock(task.modified)}, {format_duration(now_ms - task.modified)} ago"
    yield from (("header", f"{name}: {text}") for name, text in task.headers.items())
    if header:
        yield "job", _format_value(header)
    yield "value", _format_value(stored_value(task))
    if task.err:
        yield "error", task.err


def _optional_fields(task: "Task") -> Iterator[tuple[str, str]]:
    fields = {"group": task.group, "priority": str(task.priority or ""), "parent": task.parent}
    fields["cost"] = " ".join([f"{unit}={amount}" for unit, amount in task.cost.items()])
    if task.scheduled_at is not None:
        fields["schedule"] = f"{task.schedule or 'in code'}, due {local_clock(task.scheduled_at)}"
    yield from ((label, text) for label, text in fields.items() if text)


def _ended_job_fields(task: "Task") -> Iterator[tuple[str, str]]:
    yield "state", f"{task.state}, kept until {local_clock(task.at)}"
    if task.cancelled:
        yield "reason", task.cancelled
    if task.pruned:
        yield "pruned", PRUNED
    if result := raw_result(task.result_json or b"").value:
        yield "result", _format_value(result)


def _state_fields(task: "Task", reason: "Reason", now_ms: int) -> Iterator[tuple[str, str]]:
    """Yield the state: with the reason if the task is blocked or ready, with a time if it is delayed or claimed."""
    state = task_state(task, now_ms)
    is_blocked_or_ready = task.after or task.at <= now_ms
    is_in_progress = task.kind == "workflow" and task.claims and not is_blocked_or_ready
    if reason.code == "failed":
        state = "failed"
    elif is_blocked_or_ready or is_in_progress or reason.code == "snoozed":
        state = f"{state if is_blocked_or_ready else task.state}: {reason.text}"
    yield "state", state
    if reason.do:
        yield "next", reason.do
    # A task that is blocked, or was ever claimed, has no deadline.
    if task.expires_ms and not (task.claims or task.after):
        yield "expires", f"{local_clock(task.at + task.expires_ms)} at the latest"
    if not is_blocked_or_ready and (reason.code != "suspended" or reason.until):
        label = "until" if has_lease(task, now_ms) or reason.code == "suspended" else "due"
        yield label, local_clock(reason.until or task.at)


def _format_value(value: object) -> str:
    text = value_text(value)
    size_bytes = len(value if isinstance(value, bytes) else text.encode(errors="replace"))
    if size_bytes > LARGE_BYTES:
        return f"({size_bytes:,} bytes) {text[:_LINE_CHARS]}…"
    is_one_line = isinstance(value, bytes) or len(text) <= _LINE_CHARS
    return text if is_one_line else json_text(value, indent=2)
