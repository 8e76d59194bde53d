"""Answer the queries that list workflows, using ``tables/indexes/workflow_index``.

``handlers/queries/reads`` explains how query handlers are called.
"""

from bisect import bisect_left
from collections.abc import Generator
from itertools import accumulate, islice
from typing import Final

from raftq_cluster.core import queries
from raftq_cluster.core.field_types import is_child, key_of
from raftq_cluster.core.outcomes import StatusRow, TaskRow
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.indexes.workflow_index import (
    AWAITS_DROPPED,
    AWAITS_SIGNAL,
    DROPPED_FIELD,
    position_of,
)
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_state import state_of

# A query scans this many workflows before it yields to other work (about 2 ms).
MAX_SCANNED: Final = 2_000
# Finding a position in the index costs as much as scanning this many workflows. So each such search adds this number to
# the count that ``MAX_SCANNED`` limits.
_SEEK_COST: Final = 20

_AWAITING: Final = (AWAITS_SIGNAL, AWAITS_DROPPED)
_LIVE: Final = ("work", *_AWAITING)
_SECTIONS: Final[dict[str, tuple[str, ...]]] = {
    "": (*_LIVE, "dead_letter", "done"),
    "failed": ("dead_letter", "done"),  # a failed child workflow is in the done queue
    "finished": ("done",),
    "cancelled": ("done",),
}
# Maps job states to the names that ``Task.is_in_state`` uses. Filters call that method, because it is ten times as fast
# as ``state_of``.
_TASK_STATES: Final = {"waiting": "ready", "running": "claimed"}


def functions(state: State, _query: queries.WorkflowFunctions, _: int) -> list[str]:
    """Return the names of the workflow functions that have at least one workflow in the store."""
    return list(state.workflows.functions)


def workflows(
    state: State, query: queries.Workflows, _: int
) -> Generator[None, None, list[tuple[TaskRow, StatusRow]]]:
    """List the workflows that match a query, the newest first.

    The workflow index is scanned in batches, and the state can change between them. A workflow can then move to another
    section of the index, for example from running to failed. To avoid missing it, each batch reads all relevant
    sections of a function together.
    """
    sections = _sections_of(query)
    rows: list[tuple[TaskRow, StatusRow]] = []
    scanned = 0
    for function in query.functions:
        position = query.before
        is_done = False
        while not (is_done or state.prefixes.is_away(function)):
            floor = _position_of_row(rows[-1]) if len(rows) == query.limit else (-1, "")
            found: list[tuple[TaskRow, StatusRow]] = []
            count = 0
            for task in islice(state.workflows.before(function, sections, position), MAX_SCANNED):
                position = position_of(task)
                if position < floor or len(found) == query.limit:
                    break
                count += 1
                if _matches(state, task, query):
                    found.append((task.row(), status_of(state, task)))
            if found:
                rows = sorted(rows + found, key=_position_of_row, reverse=True)[: query.limit]
            is_done = count < MAX_SCANNED
            scanned += count + _SEEK_COST
            if scanned >= MAX_SCANNED:
                scanned = 0
                yield
    sizes = accumulate([listed_bytes(query, *row) for row in rows], initial=0)
    return rows[: bisect_left(list(sizes), query.max_bytes)]


def status_of(state: State, task: Task) -> StatusRow:
    """Return a task's status.

    ``is_cancelling`` is true as soon as a cancellation message is in the task's inbox, even if the worker has not read
    that message yet. It is false once the task has ended or is dead-lettered.
    """
    logs = state.logs_of(task.id)
    is_cancelling = logs.cancel_end > 0 and not (task.has_ended() or task.is_dead_lettered())
    return StatusRow(task.id, logs.status, is_cancelling)


def _sections_of(query: queries.Workflows) -> tuple[str, ...]:
    if query.status_part == DROPPED_FIELD:
        return (AWAITS_DROPPED,)
    return _AWAITING if query.status_part else _SECTIONS.get(query.state, _LIVE)


def listed_bytes(query: queries.Workflows, row: TaskRow, status: StatusRow) -> int:
    """Return how many bytes a listed workflow counts toward the response's size limit, ``query.max_bytes``."""
    return row.without_large_values(query.max_value_bytes).value_bytes + len(status.status)


def _position_of_row(row: tuple[TaskRow, StatusRow]) -> tuple[int, str]:
    return row[0].created, row[0].id


def _matches(state: State, task: Task, query: queries.Workflows) -> bool:
    if (query.group and task.shared.group != query.group) or (
        query.top_level and is_child(task.shared.optional)
    ):
        return False
    if query.key_prefix and not key_of(task.shared.optional).startswith(query.key_prefix):
        return False
    if query.exact_key and key_of(task.shared.optional) != query.exact_key:
        return False
    if query.status_part and (
        task.state() == "ready" or query.status_part not in state.logs_of(task.id).status
    ):
        return False
    if query.state in _SECTIONS:
        return not query.state or state_of(task.row(), state.now_ms) == query.state
    return task.is_in_state(_TASK_STATES.get(query.state, query.state))
