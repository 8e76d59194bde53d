"""Remember the task that has snoozed a shared limit, or that has put a budget into debt. Only diagnostics read this.

The task itself cannot tell: a snoozed one looks like any ready task, and a debt often outlasts its task. A limit or a
budget has at most one cause. It is kept for at most ``MAX_AGE_MS``, so the name of an erased tenant does not stay.
Snapshots have the causes, but exports and moved prefixes do not.
"""

from typing import Final

from raftq_cluster.core.outcomes import Cause
from raftq_cluster.core.rules import NAMES_CAUSES
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task

MAX_AGE_MS: Final = 3_600_000


def note(state: State, name: str, task: Task, until_ms: int) -> None:
    """Remember that a task holds back the tasks of a limit or a budget until a time."""
    if state.rules >= NAMES_CAUSES.log_format:
        until_ms = min(until_ms, state.now_ms + MAX_AGE_MS)
        state.rate_limits.store_cause(
            name, Cause(task.queue.name, task.id, task.shared.group, until_ms)
        )


def note_debt(state: State, budget: str, task: Task, before_us: int, after_us: int) -> None:
    """Note a charge that has left a budget in debt, unless more is still owed for an earlier one.

    ``before_us`` and ``after_us`` are the budget's bucket before and after the charge.
    """
    now_us = state.now_ms * 1_000
    old = state.rate_limits.causes.get(budget)
    old_part_us = max(0, min(old.until * 1_000, before_us) - now_us) if old else 0
    # A debt can outlast the memory of its cause. What is owed beyond that time counts as one earlier charge.
    forgotten_us = before_us - now_us - MAX_AGE_MS * 1_000
    if after_us - max(before_us, now_us) > max(old_part_us, forgotten_us):
        note(state, budget, task, after_us // 1_000)
