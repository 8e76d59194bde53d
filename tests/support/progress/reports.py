"""Per-group statistics of a simulated application, and the thresholds at which they count as unfair."""

from dataclasses import dataclass
from typing import Final

from tests.support.progress.applications import MINUTE_MS, Function
from tests.support.state_machine.task_table import LEASE_MS

MAX_ROUNDS: Final = 8


@dataclass(kw_only=True, slots=True)
class Report:
    """The figures of one group.

    A group *waits* while it has a ready job, none running, and no limit or snooze of its own in the way.
    """

    starts: int = 0
    finished: int = 0
    longest_wait_s: int = 0
    longest_wake_s: int = 0  # from the end of a workflow's sleep to its next run
    out_of_order: int = 0  # jobs of a sequential group that finished before an earlier one
    excessive_waits: int = 0  # see ``is_excessive_wait``


def is_excessive_wait(function: Function, wait_ms: int, starts: int) -> bool:
    """Return whether a group has waited too long, both in time and in rounds.

    ``starts`` is the number of jobs that its function started meanwhile. A round is as many starts as the function has
    groups. The bounds are empirical.
    """
    if function.kind == "workflow" and function.pollers and "max_running" in function.settings:
        return False  # workflows that never end may occupy all of max_running forever
    has_slow_runs = function.slow_runs or function.slow_groups
    longest_run_ms = 1.5 * (function.slow_ms if has_slow_runs else function.run_ms)
    if function.crashing_groups:
        longest_run_ms = max(longest_run_ms, LEASE_MS)
    max_wait_ms = 4 * function.groups * min(longest_run_ms, MINUTE_MS)
    max_wait_ms += function.settings.get("batch_wait_ms", 0)
    return wait_ms > max_wait_ms and starts // function.groups > MAX_ROUNDS


def losses(old: Report, new: Report) -> list[str]:
    """Return the fields in which ``new`` is much worse than ``old``. The margins filter out most random noise."""
    is_worse = {
        "starts": old.starts > 3 * new.starts + 15,
        "finished": old.finished > 3 * new.finished + 15,
        "longest_wait_s": new.longest_wait_s > 5 * old.longest_wait_s + 120,
        "longest_wake_s": new.longest_wake_s > 5 * old.longest_wake_s + 120,
        "out_of_order": new.out_of_order and not old.out_of_order,
        "excessive_waits": new.excessive_waits and not old.excessive_waits,
    }
    return [name for name in is_worse if is_worse[name]]
