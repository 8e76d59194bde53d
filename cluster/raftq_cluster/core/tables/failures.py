"""Index failed tasks by their error, so that a million failed tasks become a short list.

Two errors are the same if their first lines are equal after ``mask_error``. The index depends only on the tasks that
exist, so it is the same on every node and after a restart, and snapshots do not contain it.
"""

from typing import NamedTuple

from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import owes_outcome
from raftq_cluster.core.outcomes import Failure
from raftq_cluster.core.tables.error_masks import mask_error
from raftq_cluster.core.tables.queue import Task
from raftq_cluster.core.tables.sorted_list import SortedList


def _time_and_id(task: Task) -> tuple[int, str]:
    return task.work.modified or task.created, task.id  # ``Task.modified`` inlined


class ErrorKey(NamedTuple):
    """What the tasks of one ``Failure`` have in common."""

    queue: str
    origin: str  # the queue in which the task failed
    error: str


class FailureTable:
    """The tasks of each error, sorted by the time of their last change. ``children`` has those with a parent, by id."""

    __slots__ = ("children", "tasks")

    def __init__(self) -> None:
        self.tasks: dict[ErrorKey, SortedList[Task]] = {}
        self.children: dict[str, Task] = {}

    def add(self, task: Task) -> None:
        key = _key_of(task)
        tasks = self.tasks.get(key)
        if tasks is None:
            tasks = self.tasks[key] = SortedList(_time_and_id)
        tasks.add(task)
        if owes_outcome(task.shared.optional):
            self.children[task.id] = task

    def remove(self, task: Task) -> None:
        """Remove a task. Call this before its queue, error or ``modified`` changes."""
        key = _key_of(task)
        tasks = self.tasks[key]
        tasks.remove(task)
        self.children.pop(task.id, None)
        if not tasks.size:
            del self.tasks[key]

    def row(self, key: ErrorKey, examples: int) -> Failure:
        """Return the row of an error that has tasks, with the ids of up to ``examples`` (1 or more) of the newest."""
        tasks = self.tasks[key]
        newest = tasks.last(examples)
        ids = tuple([task.id for task in newest])
        return Failure(
            key.queue,
            key.origin,
            key.error,
            tasks.size,
            tasks.first().modified,
            newest[0].modified,
            ids,
            first_line(newest[0].row().err),
        )


def _key_of(task: Task) -> ErrorKey:
    fields = (task.queue.name, task.shared.origin, mask_error(first_line(task.shared.err)))
    return tuple.__new__(ErrorKey, fields)
