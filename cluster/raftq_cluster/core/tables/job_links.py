"""An index from a task's id to its dependents: the tasks that wait for it to end.

Each id in the field ``after`` of a dependent is one link. The index is derived from these fields, so snapshots do not
contain it. ``State`` keeps it up to date when tasks come and go. ``handlers/unblocking`` has the rules: until its last
link is removed, a dependent is blocked, which means that it has an arrival time far in the future.
"""

from heapq import heappop, heappush
from operator import attrgetter
from typing import Final

from raftq_cluster.core.tables.queue import Task

# 1 January 9900. A blocked task's arrival time is this plus the delay that applies once it is unblocked.
BLOCKED_FROM_MS: Final = 250_246_627_200_000
LINK_BYTES: Final = 250  # bytes that one link counts toward the store's size limit

_by_seq = attrgetter("seq")


class JobLinks:
    """The dependents of each task id, sorted by their insertion numbers (``seq``)."""

    __slots__ = ("_ended_heap", "dependents", "ended")

    def __init__(self) -> None:
        self.dependents: dict[
            str, dict[str, Task]
        ] = {}  # awaited id -> dependent's id -> dependent
        # Ids of ended tasks that still have dependents. Each log entry unblocks a limited number of dependents.
        self.ended: set[str] = set()
        self._ended_heap: list[str] = []  # a heap of the ids in ``ended``; may contain stale ids

    def add(self, task: Task) -> None:
        """Register a task as a dependent of each id in its ``after``."""
        for id_ in task.traits.after or ():
            self.dependents.setdefault(id_, {})[task.id] = task

    def remove(self, id_: str, task: Task) -> None:
        """Remove the link from the dependent ``task`` to the awaited ``id_``."""
        dependents = self.dependents.get(id_, {})
        dependents.pop(task.id, None)
        if not dependents:
            self.dependents.pop(id_, None)
            self.ended.discard(id_)

    def end(self, id_: str) -> None:
        """Note that a task has ended."""
        if id_ in self.dependents and id_ not in self.ended:
            self.ended.add(id_)
            heappush(self._ended_heap, id_)

    def first_ended(self) -> str | None:
        """Return the smallest id of an ended task that still has dependents, or None. The choice is deterministic."""
        while self._ended_heap:
            if self._ended_heap[0] in self.ended:
                return self._ended_heap[0]
            heappop(self._ended_heap)
        return None

    def sort(self) -> None:
        """Sort the dependents by insertion number, after they were loaded from a snapshot or an import."""
        for id_, dependents in self.dependents.items():
            if len(dependents) > 1:
                self.dependents[id_] = {
                    task.id: task for task in sorted(dependents.values(), key=_by_seq)
                }
