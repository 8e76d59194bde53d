"""Index failed tasks by their error, so that a million failed tasks become a short list.

Two errors are the same if they have the same ``short_form``. The index depends only on the tasks that
exist, so it is the same on every node and after a restart, and snapshots do not contain it.
"""

from collections import Counter
from collections.abc import Generator
from itertools import islice, pairwise
from sys import maxsize
from typing import Final, NamedTuple

from raftq_cluster.core.field_types import owes_outcome
from raftq_cluster.core.outcomes import Failure
from raftq_cluster.core.tables.containers.sorted_list import SortedList
from raftq_cluster.core.tables.indexes.error_masks import long_line, short_form, shortened
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_state import failed_in

# A query scans this many tasks before it yields to other work.
MAX_SCANNED: Final = 5_000
# Looking up an error takes time too, so each lookup counts as this many tasks toward ``MAX_SCANNED``.
_SEEK_COST: Final = 20


def _time_and_id(task: Task) -> tuple[int, str]:
    return task.work.modified or task.created, task.id  # ``Task.modified`` inlined


class ErrorKey(NamedTuple):
    """The fields by which failed tasks are grouped. Each group is reported as one ``Failure``."""

    queue: str
    origin: str  # the queue in which the task failed
    error: str


class FailureTable:
    """An index of failed tasks, grouped by error. Each group is sorted by the time of its tasks' last change.

    ``children`` maps ids to the failed tasks that have a parent. ``by_queue`` has the number of tasks in each queue
    that has any.
    """

    __slots__ = ("by_queue", "children", "tasks")

    def __init__(self) -> None:
        self.tasks: dict[ErrorKey, SortedList[Task]] = {}
        self.children: dict[str, Task] = {}
        self.by_queue = Counter[str]()

    def add(self, task: Task) -> None:
        key = _key_of(task)
        tasks = self.tasks.get(key)
        if tasks is None:
            tasks = self.tasks[key] = SortedList(_time_and_id)
        self.by_queue[key.queue] += 1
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
        self.by_queue[key.queue] -= 1
        if not self.by_queue[key.queue]:
            del self.by_queue[key.queue]

    def row(self, key: ErrorKey, examples: int, sample_size: int) -> Failure:
        """Return the summary of an error. At least one task must have that error.

        The summary lists the ids of the newest tasks. The argument ``examples`` says how many, and must be at least 1.
        The summary also lists up to ``sample_size`` ids of tasks of all ages.
        """
        tasks = self.tasks[key]
        row = _row(key, tasks.size, tasks.first().modified, tasks.last(examples))
        sample = tasks.at(_sample_positions(tasks.size, sample_size))
        return row._replace(sample=tuple([task.id for task in sample]))

    def rows_of_group(
        self, keys: list[ErrorKey], examples: int, sample_size: int, group: str
    ) -> Generator[None, None, dict[ErrorKey, Failure]]:
        """Return a summary of each error in ``keys``, counting only the tasks of ``group``. Yield between batches."""
        rows: dict[ErrorKey, Failure] = {}
        scanned = 0
        for key in keys:
            position = (maxsize, "")
            all_ids = list[str]()
            while batch := self._batch_before(key, position):
                position = _time_and_id(batch[-1])
                if own := [task for task in batch if task.shared.group == group]:
                    row = _row(key, len(own), own[-1].modified, own[:examples])
                    if (newer := rows.get(key)) is not None:
                        ids = newer.examples + row.examples
                        count = newer.tasks + row.tasks
                        row = newer._replace(tasks=count, first=row.first, examples=ids[:examples])
                    all_ids += [task.id for task in own]
                    sample = [all_ids[index] for index in _sample_positions(row.tasks, sample_size)]
                    rows[key] = row._replace(sample=tuple(sample))
                scanned += len(batch) + _SEEK_COST
                if scanned >= MAX_SCANNED:
                    scanned = 0
                    yield
        return rows

    def _batch_before(self, key: ErrorKey, position: tuple[int, str]) -> list[Task]:
        # The key may be missing, because the last task with this error can be removed between two batches.
        tasks = self.tasks.get(key)
        return [] if tasks is None else list(islice(tasks.before(position), MAX_SCANNED))


def _sample_positions(size: int, count: int) -> list[int]:
    """Return one position from each of up to ``count`` equal parts of ``range(size)``.

    Evenly spaced positions could match a repeating pattern in the tasks. The sample might then have only one tenant,
    for example. So the offset varies from part to part, by the golden ratio.
    """
    bounds = sorted({size * part // count for part in range(1, count + 1)} | {0})
    return [
        start + (end - start) * (part * 618 % 1_000) // 1_000
        for part, (start, end) in enumerate(pairwise(bounds))
    ]


def _row(key: ErrorKey, count: int, first_ms: int, newest: list[Task]) -> Failure:
    ids = tuple([task.id for task in newest])
    example = shortened(long_line(newest[0].shared.err))
    return Failure(
        key.queue, key.origin, key.error, count, first_ms, newest[0].modified, ids, example
    )


def _key_of(task: Task) -> ErrorKey:
    queue, shared = task.queue, task.shared
    origin = failed_in(queue.name, queue.role, shared.origin)
    return ErrorKey(queue.name, origin, short_form(shared.err))
