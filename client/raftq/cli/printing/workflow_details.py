"""Format a workflow's timeline, and the steps that will run again."""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from raftq.cli.printing.value_output import json_text
from raftq.cli.times import local_clock
from raftq.safe_text.printable import shortened
from raftq.wire.durations import format_duration

if TYPE_CHECKING:
    from raftq.wire import history
    from raftq.wire.journal.entries import SignalWait, TimelineMap, TimelineStep
    from raftq.wire.journal.signals import ReceivedSignal
    from raftq.wire.workflows import WorkflowReport

_VALUE_CHARS: Final = 100  # of a result, an error or a signal's value
_MAX_NAMED: Final = 10  # steps in one sentence


def timeline_lines(workflow: "WorkflowReport") -> Iterator[str]:
    """Yield a line for each step, map, wait and signal, in the order of their times."""
    lines = list(_step_lines(workflow))
    lines += [(wait.started, 2, _wait_line(wait, workflow)) for wait in workflow.signal_waits]
    lines += [(signal.at, 0, _signal_line(signal)) for signal in workflow.signals]
    for at, _, text in sorted(lines, key=lambda line: line[:2]):
        yield f"{local_clock(at)} {text}"
    if workflow.truncated:
        yield "the rest of the journal cannot be shown"


def _step_lines(workflow: "WorkflowReport") -> Iterator[tuple[int, int, str]]:
    """A map stands for its children, apart from the first that have failed. A wait stands for its timeout."""
    maps, failed = {map_.number: map_ for map_ in workflow.maps}, Counter[int]()
    for step in workflow.steps:
        if map_ := maps.pop(step.map, None):
            yield step.started, 1, _map_line(map_, step.number, workflow)
        failed[step.map] += step.state == "failed"
        is_named = not step.map or (step.state == "failed" and failed[step.map] <= _MAX_NAMED)
        if is_named and step.purpose != "signal":
            yield step.started, 1, _step_line(step)


def _signal_line(signal: "ReceivedSignal") -> str:
    value, reply = (
        shortened(json_text(shown), _VALUE_CHARS) for shown in (signal.value, signal.reply)
    )
    text = f"     signal {signal.name}  {signal_summary(signal)}  {value}"
    return f"{text}  reply {reply}" if signal.state == "replied" else text


def signal_summary(signal: "ReceivedSignal | history.RecordedSignal") -> str:
    """Return who has sent a signal, and what became of it."""
    sender = f"{signal.by} via {signal.sender}" if signal.by else signal.sender
    return f"from {sender}  {signal.state}" + (f" ({signal.reason})" if signal.reason else "")


def _step_line(step: "TimelineStep") -> str:
    last_error = step.error or (step.retries[-1].error if step.retries else "")
    outcome = "" if step.kind == "enqueue" else _result_text(step)
    parts = [
        step.purpose or step.name,
        f"compensates {step.undoes}" if step.undoes else "",
        _state_text(step),
        _attempts_text(step),
        f"{_task_label(step)} {step.child}" if step.child else "",
        shortened(outcome if step.state == "done" else last_error.partition("\n")[0], _VALUE_CHARS),
    ]
    return f"{step.number:>3}  {'  '.join(filter(None, parts))}"


def _attempts_text(step: "TimelineStep") -> str:
    if step.state == "open" and step.retries and step.attempts:
        return f"attempt {step.attempts}"  # its error follows
    return f"{step.attempts} attempts" if step.attempts > 1 and not step.began else ""


def _task_label(step: "TimelineStep") -> str:
    return "job" if step.kind == "enqueue" else "child"


def _state_text(step: "TimelineStep") -> str:
    queue_time = format_duration(max(0, step.began - step.started))
    before = f"attempt {step.child_attempts} began after" if step.child_attempts else "queued for"
    queued = f", {before} {queue_time}" if step.began else ""
    if step.ended and step.purpose in ("timeout", "signal"):
        return "expired" if step.state == "done" else "not reached"
    if step.ended:
        took = format_duration(max(0, step.ended - (step.began or step.started)))
        # The job's outcome is not recorded.
        is_enqueued = step.kind == "enqueue" and step.state == "done"
        return "enqueued" if is_enqueued else f"{step.state} after {took}{queued}"
    if step.kind == "timer":
        return f"until {local_clock(int(json_text(step.arguments)))}"
    why = f": {step.reason}" if step.reason else ""
    if step.retry_at:
        return f"retry due {local_clock(step.retry_at)}{why}"
    due = f", due {local_clock(step.due)}" if step.due else ""
    return f"{step.child_state or 'open'}{queued}{why}{due}"


def _map_line(map_: "TimelineMap", first: int, workflow: "WorkflowReport") -> str:
    counts = {"open": map_.open, "failed": map_.failed, "cancelled": map_.cancelled}
    text = f"{first:>3}  map {map_.name}  {map_.done} of {map_.items} done"
    text += "".join(f", {count} {state}" for state, count in counts.items() if count)
    if waiting := next(
        (step for step in workflow.steps if step.map == map_.number and step.reason), None
    ):
        text += f"  step {waiting.number} is {_state_text(waiting)}"
    if map_.ended:
        text += f" after {format_duration(max(0, map_.ended - map_.started))}"
    if map_.slowest:
        slowest = workflow.steps[map_.slowest - 1]
        text += f"  slowest: step {slowest.number}, {_state_text(slowest)}"
    return text


def _wait_line(wait: "SignalWait", workflow: "WorkflowReport") -> str:
    names = " or ".join(wait.names)
    if wait.ended:
        took = format_duration(max(0, wait.ended - wait.started))
        return f"     waited for signal {names}  {wait.state.replace('_', ' ')} after {took}"
    until = f"  {_state_text(workflow.steps[wait.timer - 1])}" if wait.timer else ""
    return f"     waiting for signal {names}{until}"


def step_details(step: "TimelineStep") -> Iterator[tuple[str, list[str]]]:
    """Yield the labels and lines that describe one step, with its whole result and errors."""
    name = "timeout of a signal" if step.purpose == "signal" else step.purpose or step.name
    yield "step", [f"{step.number}  {name}"]
    yield "state", [_state_text(step)]
    yield "started", [local_clock(step.started)]
    yield _task_label(step), step.child.splitlines()
    yield "worker", [] if step.child else step.worker.splitlines()
    yield "arguments", [] if step.kind == "timer" else [json_text(step.arguments)]
    yield "retries", [f"{local_clock(retry.at)} {retry.error}" for retry in step.retries]
    yield "result", [result] if (result := _result_text(step)) else []
    yield "error", step.error.splitlines()


def _result_text(step: "TimelineStep") -> str:
    return "" if (text := json_text(step.result)) == "null" else text


def repeated_steps(numbered: Iterable[tuple[int, str]]) -> str:
    """Return a sentence that names the steps, given as numbers and names, that will run again."""
    # A map's children have one name.
    runs = [list(run) for _, run in groupby(numbered, key=itemgetter(1))]
    if not runs:
        return "no step runs again; it continues at once, with the current code"
    names = ", ".join(
        f"{run[0][0]} {run[0][1]}" + (f" ({len(run)} times)" if len(run) > 1 else "")
        for run in runs[:_MAX_NAMED]
    )
    more = f" and {sum(map(len, runs[_MAX_NAMED:]))} more" if len(runs) > _MAX_NAMED else ""
    return f"these steps run again: {names}{more}"


def repeated_work(steps: Iterable["TimelineStep"]) -> str:
    """Return how many of the steps and children that a fork runs again have finished, or "" if none has."""
    kinds = Counter(step.kind for step in steps if step.state == "done" and step.kind != "timer")
    counts = {("step", "steps"): kinds.pop("step", 0), ("child", "children"): kinds.total()}
    work = " and ".join(f"{count} {nouns[count > 1]}" for nouns, count in counts.items() if count)
    verb = "has" if sum(counts.values()) == 1 else "have"
    return work and f"that repeats {work} that {verb} finished, with new idempotency keys"
