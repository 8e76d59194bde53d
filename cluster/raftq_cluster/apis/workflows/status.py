"""Say in one line what a workflow is doing. Every client and the dashboard show this text unchanged. Pure.

The stored status comes from a client, and is not trusted. So its texts are shortened, and its numbers are used only for
display.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raftq.wire import documents as wire
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.wire.durations import format_duration
from raftq.wire.jobs import ON_REQUEST
from raftq.wire.journal.entries import MAX_LISTED, Waits, short_name
from raftq.wire.names import work_queue_of
from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import MAX_NUMBER
from raftq_cluster.core.outcomes import TaskRow

MAX_NAMED: Final = 3  # the most signals or steps that one status text names
# The prefix of a workflow's status from its cancellation until it ends.
CANCELLING: Final = "cancelling: "


def status_text(task: wire.Task, waits: Waits | None, now_ms: int) -> str:
    """Return what a workflow is doing, such as "waiting for signal approval" or "40 of 150 children done".

    Args:
        task: the workflow's task. The task's value may be omitted.
        waits: the status that the workflow's worker has stored, if any.
        now_ms: the current log time.
    """
    state = task.state
    if state in ("finished", "failed", "cancelled"):
        return ended_text(state, (task.err if state == "failed" else "") or task.cancelled or "")
    waits = waits or Waits()
    text = _live_text(task, waits, now_ms)
    return f"{waits.phase}: {text}" if waits.phase else text


def _live_text(task: wire.Task, waits: Waits, now_ms: int) -> str:
    state = task.state
    if state == "blocked":
        return "waiting for other jobs"
    if state == "scheduled":
        verb = "continues" if task.claims else "starts"
        return f"{verb} in {format_duration(max(0, task.at - now_ms))}"
    if state == "retrying" and not _is_failing(task, waits):
        is_incompatible = task.reason_code == "incompatible"
        return OTHER_CODE_SUFFIX.removeprefix("is ") if is_incompatible else first_line(task.err)
    text = "; ".join(_activities(task, waits)) or _idle_text(task, waits, now_ms)
    if waits.postponed:
        text += f"; signal {_listed(waits.postponed, 'and')} needs compatible code"
    if waits.refused:
        text += f"; refusing signal {_listed(waits.refused, 'and')}: too many are unread"
    return text


def with_child(status: str, child: TaskRow, reason: str) -> str:
    """Add to a workflow's status text the function name of an awaited child, and why that child is not running."""
    text = f"waiting for {short_name(work_queue_of(child.queue, child.origin))}: {reason}"
    plain = _waiting_for(child.id)
    return status.replace(plain, text) if plain in status else f"{status}; {text}"


def _waiting_for(child: str) -> str:
    return f"waiting for child {first_line(child)}"


def ended_text(state: str, why: str) -> str:
    """Return the status of a workflow that has finished, failed or was cancelled. ``why`` is its error or reason."""
    return (
        state if state == "finished" or why in ("", ON_REQUEST) else f"{state}: {first_line(why)}"
    )


def _activities(task: wire.Task, waits: Waits) -> Iterator[str]:
    if (failing := waits.failing) and _is_failing(task, waits):
        times = "once" if failing.failures == 1 else f"{failing.failures} times"
        yield f"step {first_line(short_name(failing.name))} has failed {times}: {first_line(failing.error)}"
    if waits.steps and task.state != "waiting":
        verb = "running" if task.state == "running" else "waiting to repeat"
        names = list(dict.fromkeys(map(short_name, waits.steps)))
        why = f" ({first_line(waits.snooze_reason)})" if waits.snooze_reason else ""
        yield f"{verb} step {_listed(names, 'and')}{why}"
    # A workflow that is being cancelled waits only for the children that have already started. So do not show "N of
    # TOTAL children done" then.
    is_cancelling = waits.phase == "cancelling"
    if waits.children_total > 1 and not is_cancelling:
        failed = f", {waits.children_failed} failed" if waits.children_failed else ""
        yield f"{waits.children_done} of {waits.children_total} children done{failed}"
    elif waits.children and _is_current(task, waits):
        count = len(waits.children)
        several = f"waiting for {count}{' or more' if count >= MAX_LISTED else ''} children"
        yield several if count > 1 else _waiting_for(waits.children[0])
    is_held_up = is_cancelling and (waits.steps or waits.children)
    if waits.signals and _is_current(task, waits) and not is_held_up:
        yield f"waiting for signal {_listed(waits.signals, 'or')}"


def _is_failing(task: wire.Task, waits: Waits) -> bool:
    """Return whether a step of the workflow is currently failing.

    ``waits.failing`` alone is not enough, because a requeue clears the task's error but leaves ``waits`` unchanged.
    """
    return task.reason_code == "step_failed" and waits.failing is not None


def _is_current(task: wire.Task, waits: Waits) -> bool:
    """Return whether a workflow's stored status is up to date.

    The status is up to date while the workflow is suspended, or while its worker reports running steps. In any other
    state, a message may already have ended the wait that the status describes.
    """
    return bool(task.suspended) or (task.state == "running" and bool(waits.steps))


def _idle_text(task: wire.Task, waits: Waits, now_ms: int) -> str:
    if task.state == "suspended":
        left = format_duration(max(0, min(waits.until, MAX_NUMBER) - now_ms))
        return f"sleeping for another {left}" if waits.until else "waiting"
    if task.state == "running":
        return "running"
    return "ready to continue" if task.claims else "ready to start"


def _listed(names: Sequence[str], conjunction: str) -> str:
    shown = [first_line(name) for name in names[:MAX_NAMED]]
    more = [f"{len(names) - MAX_NAMED} more"] if len(names) > MAX_NAMED else []
    return f" {conjunction} ".join(shown + more)
