"""Build a workflow's timeline of steps and signals from its journal and inbox, within size limits. No I/O."""

from collections.abc import Sequence
from typing import Any, Final, TypeVar

from msgspec import Raw, json

from raftq.wire.journal import forks, signals
from raftq.wire.journal.entries import JournalEntry, Redo, TimelineStep, timeline_of
from raftq.wire.workflows import WorkflowReport
from raftq_cluster.apis.workflows.rules import Logs, is_interrupted, would_time_out

# The most rows of each kind in a timeline: steps, retries, signals, maps and waits.
MAX_ROWS: Final = 20_000
# The most bytes of JSON for all arguments, results and signals in a timeline.
MAX_VALUE_BYTES: Final = 4 * 2**20
# When a timeline is too large, values are replaced by ``_OMITTED``. Values up to this size are always kept, because
# replacing them would save almost nothing.
_SMALL_VALUE_BYTES: Final = 16
_OMITTED: Final = "<omitted>"

T = TypeVar("T")


def add_timeline(workflow: WorkflowReport, logs: Logs, now_ms: int, whole_step: int) -> None:
    """Add the workflow's steps and signals to its report. Also add a preview of what a requeue or a fork would do.

    Large values may be omitted, except in the step whose number is ``whole_step``.
    """
    timeline = timeline_of(logs.entries)
    log = signals.SignalLog(logs.entries)
    inbox = logs.inbox
    workflow.cancelled_by = timeline.cancelled_by
    workflow.truncated |= inbox is None or not timeline.has_all_waits
    if inbox is not None:
        for record in inbox.records:
            if record.type == "signal":
                log.add_signal(signals.event_of(record), record.at)
        signals.settle(log.signals, workflow.state, can_requeue=not workflow.requeue_refusal)
        if not workflow.parent:
            _add_repairs(workflow, logs.entries, timeline.steps, now_ms)
        workflow.truncated |= len(inbox.records) < inbox.end - inbox.start

    budget = _Budget(workflow)
    retries_left = MAX_ROWS
    workflow.steps = budget.rows(timeline.steps)
    workflow.signals = budget.rows(log.signals)
    workflow.maps = budget.rows(timeline.maps)
    workflow.repeats = budget.rows(workflow.repeats)
    workflow.signal_waits = budget.rows(timeline.signal_waits)
    for step in workflow.steps:
        if step.number != whole_step:
            step.arguments = budget.value(step.arguments)
            step.result = budget.value(step.result)
        step.retries = budget.rows(step.retries, retries_left)
        retries_left -= len(step.retries)
    # ``slowest`` and ``timer`` are step numbers. Clear them if that step was cut from the timeline.
    for map_ in workflow.maps:
        map_.slowest = map_.slowest if map_.slowest <= MAX_ROWS else 0
    for wait in workflow.signal_waits:
        wait.timer = wait.timer if wait.timer <= MAX_ROWS else 0
    for signal in workflow.signals:
        signal.value = budget.value(signal.value)
        signal.reply = budget.value(signal.reply)


class _Budget:
    """Limits the size of a workflow's report. Marks the report as truncated if a row is left out."""

    def __init__(self, workflow: WorkflowReport) -> None:
        self._workflow = workflow
        self._left_bytes = MAX_VALUE_BYTES

    def rows(self, rows: list[T], limit: int | None = None) -> list[T]:
        kept = rows[: MAX_ROWS if limit is None else limit]
        self._workflow.truncated |= len(kept) < len(rows)
        return kept

    def value(self, value: Any) -> Any:
        size_bytes = len(value if isinstance(value, Raw) else json.encode(value))
        if size_bytes > max(self._left_bytes, _SMALL_VALUE_BYTES):
            return _OMITTED
        self._left_bytes -= size_bytes
        return value


def _add_repairs(
    workflow: WorkflowReport,
    entries: Sequence[JournalEntry],
    steps: Sequence[TimelineStep],
    now_ms: int,
) -> None:
    if workflow.state in ("failed", "cancelled") and not workflow.successor:
        if not workflow.requeue_refusal and would_time_out(entries, now_ms):
            workflow.requeue_refusal = forks.fork_advice(workflow.id, "its timeout has passed")
        if workflow.requeue_refusal or not is_interrupted(entries):
            workflow.fork_step = forks.default_step(entries)
        if workflow.fork_step and forks.objection(entries, workflow.fork_step):
            workflow.fork_needs_step = True
            workflow.requeue_refusal = workflow.requeue_refusal.replace(
                forks.fork_command(workflow.id), forks.fork_command(workflow.id, workflow.fork_step)
            )
    if workflow.state == "finished" and (advice := forks.rerun_advice(entries)):
        workflow.requeue_refusal = f"{workflow.id} cannot be requeued: it has finished. {advice}"
    if workflow.state == "failed" and entries:
        redone = [event for event in entries[-1].events if isinstance(event, Redo)]
        unfinished = [step.number for step in steps if step.state == "open" and step.kind == "step"]
        workflow.repeats = sorted({*unfinished, *(n for redo in redone for n in redo.numbers)})
