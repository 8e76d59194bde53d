"""Find the tasks whose arrival time or lease end has come.

A *waiting* task is delayed or under a lease. This module keeps each waiting task in two structures: its queue's list
``waiting``, at the index ``task.pos``, and a time bucket.

Each bucket covers 1,024 ms. A bucket is sorted only when it becomes due, so the many leases that end early are never
sorted. A bucket that grows beyond ``MAX_UNSORTED`` tasks is sorted at once, so that no single sort takes long.

Due tasks are returned in order of time, then of insertion. This order does not depend on the buckets, so a state that
was restored from a snapshot continues exactly like the original.
"""

from collections.abc import Iterator
from operator import attrgetter
from sys import maxsize
from typing import Final

from raftq_cluster.core.field_types import is_suspended
from raftq_cluster.core.tables.claim_order.task_lists import BUCKET_SHIFT
from raftq_cluster.core.tables.containers.sorted_list import SortedList
from raftq_cluster.core.tables.task import Task

# A bucket with more tasks than this is sorted at once, instead of when it becomes due. This keeps each sort to a few
# milliseconds.
MAX_UNSORTED: Final = 5_000
MAX_FREED: Final = 1_000  # tasks that one step of ``free`` drops (half a millisecond of work)
_arrival_order = attrgetter("at", "seq")


class Timers:
    """All waiting tasks, by time. A task is in the bucket with the number ``task.at >> BUCKET_SHIFT``."""

    __slots__ = ("_current", "_numbers", "_sorted", "_unsorted")

    def __init__(self) -> None:
        self._unsorted: dict[int, dict[str, Task]] = {}  # unsorted buckets: tasks by id
        self._sorted: dict[int, SortedList[Task]] = {}  # sorted buckets: tasks in arrival order
        self._numbers = SortedList[int](int)  # the numbers of all buckets
        # The number of the bucket that contains the current log time. A new bucket with this or a lower number is due,
        # so it is sorted at once.
        self._current = -1

    def bucket_count(self) -> int:
        return self._numbers.size

    def add(self, task: Task) -> None:
        """Add a task to its queue's waiting list and to its bucket."""
        task.queue.waiting.add(task)
        shared = task.shared
        if shared.err or shared.after or (shared.optional and is_suspended(shared.optional)):
            task.queue.index_delayed(task)
        number = task.at >> BUCKET_SHIFT
        tasks = self._unsorted.get(number)
        if tasks is None:
            self._add_to_sorted_or_new(number, task)
            return
        tasks[task.id] = task
        if len(tasks) > MAX_UNSORTED:
            self._sort(number)

    def _add_to_sorted_or_new(self, number: int, task: Task) -> None:
        """Add a task to bucket ``number``, which must be either sorted or missing. A missing bucket is created."""
        if number in self._sorted:
            self._sorted[number].add(task)
            return
        self._numbers.add(number)
        self._unsorted[number] = {task.id: task}
        if number <= self._current:
            self._sort(number)

    def remove(self, task: Task) -> None:
        """Remove a waiting task. Its ``pos`` is stale until the caller adds it to a list again, or deletes it."""
        queue = task.queue
        queue.waiting.remove(task.pos)
        if queue.blocked or queue.retrying or queue.suspended:
            queue.unindex_delayed(task)
        number = task.at >> BUCKET_SHIFT
        tasks = self._unsorted.get(number)
        if tasks is None:
            self._sorted[number].remove(task)
            self._delete_if_empty(number)
        else:
            del tasks[task.id]
            if not tasks:
                del self._unsorted[number]
                self._numbers.remove(number)

    def arrivals(self, now_ms: int, limit: int) -> Iterator[Task]:
        """Remove and yield up to ``limit`` tasks that are due at ``now_ms``, in arrival order.

        Tasks beyond the limit stay due. A task leaves its queue's waiting list only after the ``yield``. This lets the
        caller first copy the queue's old contents for a snapshot in progress.

        The caller must follow three rules:

        - Make each yielded task ready, or pass it to ``add`` again.
        - Remove no waiting task during the iteration, because that could move the yielded task within the waiting list.
        - Exhaust the iterator. Otherwise tasks that have already left their bucket are lost.
        """
        self._current = now_ms >> BUCKET_SHIFT
        while limit and self._numbers.size and self._numbers.first() <= self._current:
            number = self._numbers.first()
            # The keys are ``(at, seq)``, so this takes the tasks with ``at <= now_ms``.
            tasks = self._sort(number).take_below((now_ms + 1,), limit)
            if not tasks:
                return
            limit -= len(tasks)
            self._delete_if_empty(number)
            for task in tasks:
                queue = task.queue
                old_pos = task.pos
                queue.unindex_delayed(task)
                # The caller may pass the task to ``add`` again, which gives it a second position in ``queue.waiting``.
                # So remove the task by its old position afterwards.
                yield task
                queue.waiting.remove(old_pos)

    def is_due(self, now_ms: int) -> bool:
        """Return whether a task may be due at ``now_ms``. False is certain; True can be up to one bucket early."""
        due_ms = self.next_due_ms()
        return due_ms is not None and due_ms <= now_ms

    def next_due_ms(self) -> int | None:
        """Return a lower bound for the next arrival (exact if the first bucket is sorted), or None."""
        if not self._numbers.size:
            return None
        number = self._numbers.first()
        return self._sorted[number].first().at if number in self._sorted else number << BUCKET_SHIFT

    def free(self) -> Iterator[None]:
        """Drop all tasks in steps of ``MAX_FREED``, to avoid one long pause. The timers are unusable afterwards."""
        for tasks in self._unsorted.values():
            while tasks:
                for _ in range(min(MAX_FREED, len(tasks))):
                    tasks.popitem()
                yield None
        for bucket in self._sorted.values():
            while bucket.size:
                bucket.take_below((maxsize,), MAX_FREED)
                yield None

    def _sort(self, number: int) -> SortedList[Task]:
        """Return the tasks of a bucket in arrival order, converting the bucket to a sorted one if needed."""
        if number not in self._sorted:
            bucket = self._sorted[number] = SortedList(_arrival_order)
            for task in sorted(self._unsorted.pop(number).values(), key=_arrival_order):
                bucket.add(task)
        return self._sorted[number]

    def _delete_if_empty(self, number: int) -> None:
        """Delete a sorted bucket if it is empty."""
        if not self._sorted[number].size:
            del self._sorted[number]
            self._numbers.remove(number)
