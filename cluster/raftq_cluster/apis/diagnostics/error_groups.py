"""Group errors by the line of code that raised them, so that ``task_problems`` reports each bug only once.

The ``Failures`` query already groups failed tasks by their error message, with variable parts masked. If the masking
misses a part, such as a name, one bug appears as many errors. This module merges such errors. For each error, it takes
the newest task and finds the line of code in that task's Python traceback.

A workflow step that will be retried has no traceback, so its errors are grouped by step name and exception type. Any
other error without a traceback forms its own group.
"""

import re
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from raftq.safe_text.command_line import quoted
from raftq_cluster.apis.diagnostics.local_reads import tasks_by_id
from raftq_cluster.core.field_types import WORKFLOW, reason_code_of
from raftq_cluster.core.outcomes import Failure, TaskRow
from raftq_cluster.core.tables.indexes.error_masks import long_line
from raftq_cluster.service.api import ServiceApi

MAX_ERRORS: Final = 200  # only this many of the most frequent errors are grouped
_frames: Final = re.compile(r'^  File "([^"\n]{1,300})(", line [0-9]{1,9},)', re.MULTILINE).findall
_step_and_type: Final = re.compile(r"[^:\n]{1,200}: [\w.]{1,200}:").match


class ErrorGroup(NamedTuple):
    """The errors of one queue that were raised at the same place, the most frequent first."""

    failures: list[Failure]
    # The text that all these errors contain, such as 'shop.py", line 12,' or 'charge: OSError:'.
    frame: str
    line: str  # the first line of an example error, taken from the newest task of ``failures[0]``
    reason_code: str  # the reason code of the task from which ``line`` is taken

    @property
    def error(self) -> str:
        """The group's error message with its variable parts masked, or "" if the group has several errors."""
        return self.failures[0].error if len(self.failures) == 1 else ""

    def text(self) -> str:
        """Return the example error line, followed by the number of errors in the group if there are several."""
        text = self.line
        if len(self.failures) == 1:
            return text or "Their error has no message."
        if self.reason_code == "step_failed":
            return f"{text} (one of {len(self.failures)} errors of this step and type)"
        place = self.frame.replace('"', "").rstrip(",")
        return f"{text} (one of {len(self.failures)} errors that were raised at {place})"

    def selector(self) -> str:
        """Return the command-line option that selects this group's tasks, for example in ``raftq requeue``."""
        if len(self.failures) > 1:
            return f"--err {quoted(self.frame)}"
        return f"--error {quoted(self.error)}"


async def group_errors(service: ServiceApi, failures: Sequence[Failure]) -> list[ErrorGroup]:
    """Group the first ``MAX_ERRORS`` errors. Return the groups, starting with the most recent."""
    by_id = {failure.examples[0]: failure for failure in failures[:MAX_ERRORS]}
    groups: dict[Hashable, ErrorGroup] = {}
    for task in await tasks_by_id(service, by_id):
        failure = by_id[task.id]
        frame = _raising_frame(task.err)
        key: Hashable = task.id
        if frame[0]:
            key = failure.queue, failure.origin, frame, _type_of(task)
        place = re.split(r"[/\\]", frame[0])[-1] + frame[1]
        reason_code = reason_code_of(task.optional)
        if reason_code == "step_failed" and (start := _step_and_type(task.err)):
            key = (failure.queue, start[0])
            place = start[0]
        group = ErrorGroup([], place, long_line(task.err), reason_code)
        groups.setdefault(key, group).failures.append(failure)
    return sorted(
        groups.values(), key=lambda group: -max(failure.last for failure in group.failures)
    )


def _raising_frame(err: str) -> tuple[str, str]:
    """Return the file and line where the original exception of a traceback was raised, or two empty strings.

    For a workflow, that place is inside the step that has failed.
    """
    frames = _frames(err.partition("\nThe above exception was the direct cause")[0])
    # Skip raftq's own frames, because they only re-raise the application's errors.
    frames = [frame for frame in frames if not re.search(r"raftq[/\\](jobs|workflows)\b", frame[0])]
    return frames[-1] if frames else ("", "")


def _type_of(task: TaskRow) -> tuple[str, ...]:
    """Return the exception type from a task's error text. If a workflow step's name precedes it, return both."""
    parts = task.err.partition("\n")[0].split(": ", 2)
    has_step = task.kind == WORKFLOW and not parts[0].rpartition(".")[2][:1].isupper()
    return tuple(parts[: 1 + has_step])
