"""Format a workflow's timeline, and the steps that will run again."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from raftq.cli.output import json_text
from raftq.cli.times import local_clock
from raftq.wire.durations import format_duration
from raftq.wire.printable import printable

if TYPE_CHECKING:
    from raftq.wire.workflow_api import WorkflowReport
    from raftq.wire.workflows import TimelineStep

_VALUE_CHARS: Final = 100  # of a result, an error or a signal's value
_MAX_NAMED: Final = 10  # steps in one sentence


def timeline_lines(workflow: "WorkflowReport") -> Iterator[str]:
    """Yield a line for each step and signal in the order of their times, and then what the workflow waits for."""
    lines = [(step.started, 1, _step_line(step)) for step in workflow.steps]
    lines += [
        (it.at, 0, f"     signal {it.name} from {it.sender}: {_short(json_text(it.value))}")
        for it in workflow.signals
    ]
    for at, _, text in sorted(lines, key=lambda line: line[:2]):
        yield printable(f"{local_clock(at)} {text}")
    if workflow.truncated:
        yield "the rest of the journal cannot be shown"
    if workflow.waits is not None and workflow.waits.signals:
        yield printable(f"waiting for the signal {' or '.join(workflow.waits.signals)}")


def _step_line(step: "TimelineStep") -> str:
    last_error = step.error or (step.retries[-1].error if step.retries else "")
    outcome = "" if step.result is None else json_text(step.result)
    parts = [
        step.name or step.kind,
        step.state + (f" after {format_duration(step.ended - step.started)}" if step.ended else ""),
        f"until {local_clock(step.arguments)}" if step.kind == "timer" and not step.ended else "",
        f"attempt {len(step.retries) + 1}" if step.retries else "",
        f"child {step.child}" if step.child else "",
        _short(outcome if step.state == "done" else last_error.partition("\n")[0]),
    ]
    return f"{step.number:>3}  {'  '.join(filter(None, parts))}"


def _short(text: str) -> str:
    return text if len(text) <= _VALUE_CHARS else f"{text[: _VALUE_CHARS - 1]}…"


def repeated_steps(numbered: Iterable[tuple[int, str]]) -> str:
    """Return a sentence that names the steps, given as numbers and names, that will run again."""
    if not (steps := list(numbered)):
        return "no step runs again; its body runs with the current code"
    names = ", ".join(f"{number} {name}" for number, name in steps[:_MAX_NAMED])
    more = f" and {len(steps) - _MAX_NAMED} more" if len(steps) > _MAX_NAMED else ""
    return printable(f"these steps run again: {names}{more}")
