"""An index from a task's id to its dependents: the tasks that wait for it to end.

A dependent lists the ids that it waits for in its field ``after``. Each such id is one *link*. As long as a dependent
has a link, it is blocked: its arrival time is far in the future; see ``handlers/jobs/unblocking``.

The index is derived from the ``after`` fields, so snapshots do not contain it. ``State`` keeps it up to date when tasks
come and go.
"""

from bisect import bisect_left
from heapq import heappop, heappush
from operator import attrgetter
from typing import Final, NamedTuple

from raftq_cluster.core.field_types import needs_of
from raftq_cluster.core.tables.task import Task

# A task is blocked by giving it an arrival time far in the future: this time, which is 1 January 9900. If the task is
# to be delayed after it is unblocked, that delay is added to the arrival time.
BLOCKED_FROM_MS: Final = 250_246_627_200_000
# Each dependency of one task on another (a link) counts this many bytes toward the store's size limit.
LINK_BYTES: Final = 250

_by_seq = attrgetter("seq")
_by_last_seq = attrgetter("last_seq")


class Failure(NamedTuple):
    """Records that a task ended without success, so that the tasks that wait for it can find out.

    The record remains even if the failed task is deleted or requeued.
    """

    id: str
    seq: int  # the insertion number of the failed task
    # The highest insertion number of any task at the time of the failure. Dependents that were inserted later have a
    # higher number, and the failure does not affect them.
    last_seq: int
    how: str  # how the task ended, such as "was deleted"
    key_queue: str
    key: str
    token: str = ""  # that of the event which has ended the task


def need_name(task: Task) -> str:
    """Return the name of this task's result. Tasks that need the result store this name in their field ``needs``.

    A task is retained as long as its result is needed. The name includes the creation time, so that a later task that
    reuses the id is not retained by mistake.
    """
    return f"{task.id}@{task.created}"


class JobLinks:
    """The dependents of each task id, sorted by their insertion numbers (``seq``)."""

    __slots__ = ("_ended_heap", "budget", "dependents", "ended", "failures", "needed")

    def __init__(self) -> None:
        # Maps the id of each awaited task to the tasks that wait for it, which are keyed by their own ids.
        self.dependents: dict[str, dict[str, Task]] = {}
        # The ids of ended tasks whose dependents are not all unblocked yet. One log entry unblocks only a limited
        # number of dependents, so later entries continue with these ids.
        self.ended: set[str] = set()
        self._ended_heap: list[str] = []  # a heap of the ids in ``ended``; may contain stale ids
        self.budget = 0  # how many more dependency links the current log entry may remove
        # Maps a task id in ``ended`` to its ``Failure`` records, oldest first. An id without failures has no entry.
        # Snapshots store ``ended`` and ``failures``, whereas ``dependents`` is rebuilt from the tasks.
        self.failures: dict[str, list[Failure]] = {}
        # For each task whose result is needed, how many unfinished tasks need it. The keys come from ``need_name``.
        self.needed: dict[str, int] = {}

    def count_needs(self, task: Task, sign: int) -> None:
        """Update ``self.needed``: add ``sign`` (1 or -1) for each result that the task needs. Ignore an ended task."""
        for name in () if task.has_ended() else needs_of(task.shared.optional).split():
            if count := self.needed.pop(name, 0) + sign:
                self.needed[name] = count

    def add(self, task: Task) -> None:
        """Register a task as a dependent of each id in its ``after``."""
        for id_ in task.shared.after or ():
            self.dependents.setdefault(id_, {})[task.id] = task

    def remove(self, id_: str, task: Task) -> None:
        """Remove the link from the dependent ``task`` to the awaited ``id_``."""
        dependents = self.dependents.get(id_, {})
        dependents.pop(task.id, None)
        if not dependents:
            self.dependents.pop(id_, None)
            self.forget_end(id_)

    def forget_end(self, id_: str) -> None:
        """Forget that a task with this id has ended. Call this when no dependent waits for that task any more."""
        self.ended.discard(id_)
        self.failures.pop(id_, None)

    def fail(self, failure: Failure) -> None:
        """Note that a task which has just ended did not succeed."""
        self.failures.setdefault(failure.id, []).append(failure)

    def failure_for(self, id_: str, dependent: Task) -> Failure | None:
        """Return the ``Failure`` of the task ``id_``, for which ``dependent`` waits. Return None if none applies.

        Ids can be reused, so one id can have several failures. A failure applies only if ``dependent`` was inserted
        after the failed task was inserted, and before that task failed.
        """
        failures = self.failures.get(id_, [])
        position = bisect_left(failures, dependent.seq, key=_by_last_seq)
        if position < len(failures) and failures[position].seq < dependent.seq:
            return failures[position]
        return None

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
