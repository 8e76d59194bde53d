"""Indexes from a key to the tasks that use it, and from a schedule to its runs. Snapshots store neither index.

A key belongs to the queue into which its task was inserted, wherever the task moves. Several tasks can have the same
key. At most one of them is the *latest*, and the others are marked as ``replaced``. ``handlers/jobs/task_keys`` has the
rules.
"""

from operator import attrgetter
from typing import Any

from raftq_cluster.core.field_types import is_replaced, key_of, schedule_of, scoped_key_of
from raftq_cluster.core.tables.task import Task


class TaskKeys:
    """An index of the latest task with each key, and of the replaced tasks that are still running."""

    __slots__ = ("latest_by_key", "running_by_key", "runs_by_schedule")

    def __init__(self) -> None:
        self.latest_by_key: dict[tuple[str, str], Task] = {}
        # The replaced tasks that have not ended: (queue, key) -> id -> task.
        self.running_by_key: dict[tuple[str, str], dict[str, Task]] = {}
        # The runs that each schedule has enqueued, and that have neither ended nor failed: schedule -> task id -> task.
        self.runs_by_schedule: dict[str, dict[str, Task]] = {}

    def latest(self, queue: str, key: str) -> Task | None:
        """Return the latest task that has ``key`` in ``queue``, or None if there is none."""
        return self.latest_by_key.get((queue, key))

    def still_running(self, queue: str, key: str) -> tuple[str, ...]:
        """Return the sorted ids of the tasks that were replaced under ``key``, but have not ended yet."""
        return tuple(sorted(self.running_by_key.get((queue, key), ())))

    def uses(self, queue: str, key: str) -> list[Task]:
        """Return the tasks that use ``key``: first the replaced tasks that still run, oldest first, then the latest.

        A request that names the key addresses the first task of this list.
        """
        replaced = self.running_by_key.get((queue, key), {}).values()
        running = sorted(
            [task for task in replaced if not task.is_cancelled()], key=attrgetter("seq")
        )
        latest = self.latest(queue, key)
        return running if latest is None else [*running, latest]

    def is_in_use(self, queue: str, key: str) -> bool:
        """Return whether a task holds a key. A replaced task counts until it has ended."""
        return (queue, key) in self.latest_by_key or (queue, key) in self.running_by_key

    def conflicts(self, optional: tuple[Any, ...]) -> bool:
        """Return whether a task with these ``OptionalFields`` claims a key that another task already holds."""
        return scoped_key_of(optional) in self.latest_by_key and not is_replaced(optional)

    def add(self, task: Task) -> None:
        """Index a task by its key and by the schedule that enqueued it. A task that has neither is ignored."""
        if schedule := _open_run_of(task):
            self.runs_by_schedule.setdefault(schedule, {})[task.id] = task
        if not key_of(task.shared.optional):
            return
        scoped = scoped_key_of(task.shared.optional)
        if not is_replaced(task.shared.optional):
            self.latest_by_key[scoped] = task
        elif not task.has_ended():
            self.running_by_key.setdefault(scoped, {})[task.id] = task

    def remove(self, task: Task) -> None:
        """Undo ``add``."""
        if schedule := _open_run_of(task):
            del self.runs_by_schedule[schedule][task.id]
            if not self.runs_by_schedule[schedule]:
                del self.runs_by_schedule[schedule]
        if not key_of(task.shared.optional):
            return
        scoped = scoped_key_of(task.shared.optional)
        if self.latest_by_key.get(scoped) is task:
            del self.latest_by_key[scoped]
        elif scoped in self.running_by_key:
            self.running_by_key[scoped].pop(task.id, None)
            if not self.running_by_key[scoped]:
                del self.running_by_key[scoped]


def _open_run_of(task: Task) -> str:
    schedule = schedule_of(task.shared.optional)
    return schedule if schedule and schedule.partition(" ")[0] == task.queue.name else ""
