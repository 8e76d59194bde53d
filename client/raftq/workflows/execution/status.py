"""Compute what a worker reports on a workflow's task: the status, any failing step, and the progress. No I/O.

All three are derived from the replayed workflow, and never affect a replay. The node turns the status into a sentence.
A failing step's error is stored as the task's error. The workflow then looks like a job that is being retried, so the
same tools can report, count and requeue it.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftq.jobs import job_state
from raftq.model.tasks import Task
from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import MAX_LISTED
from raftq.workflows.commands import CHILD_KINDS, Command
from raftq.workflows.machine import WorkflowMachine
from raftq.workflows.signals.type_descriptions import describe_types

# A restart first waits for running steps and children. After this time, the status reports the restart as blocked.
RESTART_WAIT_MS: Final = 10_000
_MAX_STEPS: Final = 10  # the maximum number of step names in a status
_MAX_NAME_CHARS: Final = 200  # the maximum length of each step name
# A signal that the workflow cannot decode is either dropped or postponed. A status lists at most this many signal names
# for each of the two cases.
_MAX_DROPPED: Final = 3


def failing_steps(machine: WorkflowMachine) -> list[Command]:
    """Return the unfinished steps that have failed at least once."""
    return [command for command in machine.commands.open.values() if command.tries.failures]


def waits_of(machine: WorkflowMachine, now_ms: int, *, is_held: bool) -> wire.Waits:
    """Return the status of a workflow.

    ``is_held`` is True while the worker keeps running the workflow, and False when the worker suspends it.
    """
    commands = machine.commands.open.values()
    counts = machine.commands.children
    steps = [
        command for command in commands if command.kind == "step" and not command.tries.failures
    ]
    running = (
        step.row.name[-_MAX_NAME_CHARS:] for step in steps if not is_held or step.at <= now_ms
    )
    names = dict.fromkeys(machine.signals.receivers.names())
    due_times = [max(1, command.at) for command in commands if command.kind in ("timer", "step")]
    due_times += machine.signals.postponed.reread_at(machine.loop.now_ms)
    waits = wire.Waits(
        signals=list(names)[:MAX_LISTED],
        types=describe_types(machine.signals.receivers.awaited_types()),
        children=[command.row.child for command in commands if command.kind in CHILD_KINDS][
            :MAX_LISTED
        ],
        until=min(due_times, default=0),
        steps=list(dict.fromkeys(running))[:_MAX_STEPS],
        snooze_reason=""
        if is_held
        else next(filter(None, (step.tries.snooze_reason for step in steps)), ""),
        refused=machine.signals.backlog.flooded(),
        postponed=list(machine.signals.postponed.since_ms)[:_MAX_DROPPED],
    )
    mismatched = machine.signals.dropped_names.union(waits.postponed)
    waits.dropped = [name for name in waits.signals if name in mismatched][:_MAX_DROPPED]
    if (total := counts.total()) > 1:
        waits.children_total = total
        waits.children_done, waits.children_failed = counts.done, counts.failed
    if step := max(failing_steps(machine), key=lambda step: step.tries.failures, default=None):
        name = step.row.name[-_MAX_NAME_CHARS:]
        waits.failing = wire.FailingStep(name, step.tries.failures, step.tries.last_error, step.at)
    waits.phase = _phase_of(machine)
    if 0 < (since := blocked_at(machine, waits.phase)) <= now_ms:
        waits.problem = _blocked_reason(machine, since)
    return waits


def _phase_of(machine: WorkflowMachine) -> wire.Phase:
    if machine.cancellation.is_requested:
        return "cancelling"
    if any(command.row.undoes for command in machine.commands.open.values()):
        return "compensating"
    if machine.restarted_ms:
        return "restarting"
    has_returned = machine.outcome is not None and machine.outcome.state == "finished"
    return "returned" if has_returned else ""


def blocked_at(machine: WorkflowMachine, phase: str) -> int:
    """Return the time from which a workflow's wait for its leftover work is a problem, or 0 if it never is."""
    if phase == "restarting":
        return machine.restarted_ms + RESTART_WAIT_MS
    # After a return, that work may rightly take weeks. So only the workflow's own timeout says that it takes too long.
    return machine.cancellation.timeout_at() if phase == "returned" else 0


def _blocked_reason(machine: WorkflowMachine, since: int) -> wire.StuckReason:
    commands = machine.commands.open.values()
    names = dict.fromkeys(wire.short_name(command.row.name) or "a timer" for command in commands)
    work = ", ".join(names)[:_MAX_NAME_CHARS]
    if machine.restarted_ms:
        text = f"the workflow reads no signals until its restart, which waits for {work}"
        return wire.StuckReason("restart_blocked", text, machine.restarted_ms)
    text = f"the workflow is past its timeout, but still waits for {work}"
    return wire.StuckReason("return_blocked", text, since)


def fields_of(waits: wire.Waits) -> dict[str, Any]:
    """Return the arguments of ``Task.change`` that store a workflow's status.

    The task's error is normally the text of ``waits.problem``. If there is no problem but a step is failing, the error
    is "step: message", the same format as for a failed workflow.
    """
    # If a step is failing while a restart or a return is blocked, store the step's error instead of the problem. An
    # operator can then retry the step by requeuing the task, which requires the reason code "step_failed".
    if waits.problem is not None and not (
        waits.failing and waits.problem.code in ("restart_blocked", "return_blocked")
    ):
        return {"status": waits, "err": waits.problem.text}
    if waits.failing is None:
        return {"status": waits, "err": ""}
    err = f"{wire.short_name(waits.failing.name)}: {waits.failing.error}"
    return {"status": waits, "err": err, "reason_code": "step_failed"}


def retry_events(machine: WorkflowMachine, task: Task, last: wire.Waits) -> list[wire.Event]:
    """Return journal events that retry the failing steps at once, if an operator has asked for that.

    An operator asks by rescheduling the task, which clears ``task.err``, or by requeuing it, which also resets
    ``task.attempt``.

    ``last`` is the previously stored status, which includes the time of a failing step's next retry. If no failing step
    is scheduled for that time any more, return no events.
    """
    steps = failing_steps(machine)
    if last.failing is None or task.err or all(step.at != last.failing.at for step in steps):
        return []
    return [
        wire.Retry(step.number, 0) if task.attempt else wire.Requeued(step.number) for step in steps
    ]


def progress_of(task: Task) -> bytes:
    """Return the progress that a task has, as JSON."""
    return msgspec.json.encode(task.job_header.get(job_state.PROGRESS))


def with_progress(old: Mapping[str, Any], progress: bytes) -> dict[str, Any]:
    """Return a job's header with this progress, given as JSON."""
    header = job_state.without_fields(old, job_state.PROGRESS)
    if progress != b"null":
        header[job_state.PROGRESS] = msgspec.json.decode(progress)
    return header
