"""Count failed tasks by their error, so that a million failed tasks become a short list.

A task counts as failed if an error has moved it to another queue. Two errors are the same if their first lines are
equal after ``mask_error``. The counts are derived from the tasks, so snapshots do not contain them.

There are two levels of overflow. Beyond ``ERRORS_MAX`` different errors, new errors share one count for each pair
of queue and origin. Beyond ``OVERFLOWS_MAX`` such counts, the remaining tasks share one global count. While an overflow
count exists, it takes all new errors that it could cover, even if there is room again. This ensures that a task is
removed from the same count to which it was added.
"""

from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftq_cluster.core.events import first_line
from raftq_cluster.core.outcomes import Failure
from raftq_cluster.core.tables.error_masks import mask_error
from raftq_cluster.core.tables.queue import Task

ERRORS_MAX: Final = 1_000  # distinct errors that get a count of their own
OVERFLOWS_MAX: Final = 1_000  # pairs of queue and origin that get an overflow count
EXAMPLES: Final = 50  # task ids that each count keeps as examples, the newest ones
OTHERS: Final = ""  # the error text of a count that mixes different errors


class _Error(NamedTuple):
    queue: str
    origin: str  # the queue in which the task failed
    text: str

    def overflow_key(self) -> tuple[str, str]:
        return self.queue, self.origin


class _Group:
    """Tasks that are counted together. ``first``, ``last`` and ``examples`` also reflect tasks that no longer exist.

    ``text`` is the tasks' error, or ``OTHERS`` if they had different errors.
    """

    __slots__ = ("count", "examples", "first", "last", "text")

    def __init__(self, text: str, first: int) -> None:
        self.text = text
        self.count = 0
        self.first = self.last = first
        self.examples: deque[str] = deque(maxlen=EXAMPLES)

    def add(self, text: str, task: Task) -> None:
        if text != self.text:
            self.text = OTHERS
        self.count += 1
        self.first = min(self.first, task.modified)
        self.last = max(self.last, task.modified)
        self.examples.append(task.id)


class FailureTable:
    """Counts failed tasks by queue and error."""

    __slots__ = ("_global_overflow", "_groups", "_overflow_groups")

    def __init__(self) -> None:
        self._groups: dict[_Error, _Group] = {}
        self._overflow_groups: dict[tuple[str, str], _Group] = {}  # by queue and origin
        self._global_overflow = 0  # tasks that are in no group

    def add(self, task: Task) -> None:
        error = _error_of(task)
        group = self._groups.get(error) or self._overflow_groups.get(error.overflow_key())
        if group is None:
            if self._global_overflow or (
                len(self._groups) >= ERRORS_MAX and len(self._overflow_groups) >= OVERFLOWS_MAX
            ):
                self._global_overflow += 1
                return
            group = _Group(error.text, task.modified)
            if len(self._groups) < ERRORS_MAX:
                self._groups[error] = group
            else:
                self._overflow_groups[error.overflow_key()] = group
        group.add(error.text, task)

    def remove(self, task: Task) -> None:
        """Remove a task from its count. Call this before the task's queue or error changes."""
        error = _error_of(task)
        group = self._groups.get(error) or self._overflow_groups.get(error.overflow_key())
        if group is None:
            self._global_overflow -= 1
        elif group.count > 1:
            group.count -= 1
        elif error in self._groups:
            del self._groups[error]
        else:
            del self._overflow_groups[error.overflow_key()]

    def rows(self) -> Iterator[Failure]:
        """Yield all counts. Mixed counts have the error ``OTHERS``; the global overflow count also has no queue."""
        groups = [(error.overflow_key(), group) for error, group in self._groups.items()]
        for (queue, origin), group in [*groups, *self._overflow_groups.items()]:
            examples = tuple(reversed(group.examples))
            yield Failure(queue, origin, group.text, group.count, group.first, group.last, examples)
        if self._global_overflow:
            yield Failure(OTHERS, OTHERS, OTHERS, self._global_overflow)


def has_error(task: Task, failure: Failure) -> bool:
    """Return whether a task has the queue, origin and error of a ``Failure`` row. A mixed row has no one error."""
    return _error_of(task) == (failure.queue, failure.origin, failure.error)


def _error_of(task: Task) -> _Error:
    return _Error(task.queue.name, task.traits.origin, mask_error(first_line(task.traits.err)))
