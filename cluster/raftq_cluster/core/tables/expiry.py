"""Track when the tasks of one queue expire. ``handlers/jobs/expiry`` removes them.

A ready task can have a deadline of its own, from its ``expires_ms``. An SQS queue can also have a retention period,
which applies to its tasks in every state.
"""

from itertools import islice
from typing import Generic, Protocol, TypeVar

from raftq.wire.names import is_sqs_queue
from raftq_cluster.core.field_types import expires_from_of, expires_ms_of, moved_at_of
from raftq_cluster.core.tables.containers.sorted_list import Deadlines, SortedList
from raftq_cluster.core.tables.task_fields import SharedFields, Work


class _Task(Protocol):
    """What expiry reads of a task."""

    id: str
    at: int
    created: int
    shared: SharedFields
    work: Work

    def has_ended(self) -> bool: ...

    def is_dead_lettered(self) -> bool: ...


T = TypeVar("T", bound=_Task)


def _entry_order(task: _Task) -> tuple[int, str]:
    """Return the sort key for ``Expiry.by_age``: the time at which a task entered its queue, and the task's id.

    The id breaks ties instead of ``seq``, because ``seq`` can change while the task is in the queue.
    """
    return moved_at_of(task.shared.optional) or task.created, task.id


class Expiry(Generic[T]):
    """The deadlines of one queue's tasks. The earliest is kept in ``expiring``, which all queues share.

    While ``can_expire`` is False, no task has a deadline. The paths of inserts and claims test it to save a call.
    """

    __slots__ = (
        "_expiring",
        "_is_paused",
        "_queue_name",
        "_retention_ms",
        "by_age",
        "can_expire",
        "deadlines",
    )

    def __init__(self, queue_name: str, expiring: Deadlines) -> None:
        self._queue_name = queue_name
        self._expiring = expiring
        self._retention_ms: int | None = None
        self._is_paused = False
        # The ready tasks' own deadlines, by task id. Created for the first task that has one.
        self.deadlines: Deadlines | None = None
        # All tasks of an SQS queue, the oldest first. The index exists even without ``retention_ms``, because building
        # it when that setting is added would stall the node.
        self.by_age = SortedList[T](_entry_order) if is_sqs_queue(queue_name) else None
        self.can_expire = self.by_age is not None

    def configure(self, retention_ms: int | None, *, is_paused: bool) -> None:
        """Set the retention period, and whether expiry is paused. Tasks still become overdue during a pause."""
        self._retention_ms = retention_ms
        self._is_paused = is_paused
        if self.can_expire:
            self._update_expiring()

    def schedule(self, task: T) -> None:
        """If a ready task has ``expires_ms``, schedule its expiry.

        Skip a task that has ever been claimed, has finished, or is dead-lettered.
        """
        expires_ms = expires_ms_of(task.shared.optional)
        if expires_ms and not (task.work.claims or task.is_dead_lettered() or task.has_ended()):
            if self.deadlines is None:
                self.deadlines = Deadlines()
                self.can_expire = True
            since = expires_from_of(task.shared.optional) or task.at
            self.deadlines.put(task.id, since + expires_ms)
            self._update_expiring()

    def cancel(self, task: T) -> None:
        """Forget the deadline of a task that is no longer ready, if it has one. Its retention period continues."""
        if self.deadlines is not None:
            self.deadlines.remove(task.id)
            self._update_expiring()

    def start_retention(self, task: T) -> None:
        """Start tracking the retention period of a newly added task, if the queue has the index ``by_age``."""
        if self.by_age is not None:
            self.by_age.add(task)
            self._update_expiring()

    def end_retention(self, task: T) -> None:
        """Stop tracking the retention period of a task that leaves the queue. The queue must have ``by_age``."""
        assert self.by_age is not None
        self.by_age.remove(task)
        self._update_expiring()

    def is_overdue(self, task: T, now_ms: int) -> bool:
        """Return whether a ready task has passed its ``expires_ms``."""
        return self.deadlines is not None and self.deadlines.has_passed(task.id, now_ms)

    def has_overdue_task(self, now_ms: int) -> bool:
        """Return whether a ready task has passed its ``expires_ms``, or any task has exceeded the queue's retention."""
        deadline_ms = self._next_deadline_ms() if self.can_expire else None
        return deadline_ms is not None and deadline_ms <= now_ms

    def past_retention(self, now_ms: int, limit: int) -> list[T]:
        """Return up to ``limit`` tasks whose retention has ended, the oldest first."""
        tasks: list[T] = []
        if self.by_age is not None and self._retention_ms:
            for task in islice(self.by_age, limit):
                if _entry_order(task)[0] + self._retention_ms > now_ms:
                    break
                tasks.append(task)
        return tasks

    def _next_deadline_ms(self) -> int | None:
        """Return when the first task expires, by its own ``expires_ms`` or by the queue's retention."""
        own_ms = None if self.deadlines is None else self.deadlines.next_ms()
        by_age = self.by_age
        if by_age is None or not by_age.size or not self._retention_ms:
            return own_ms
        end_ms = _entry_order(by_age.first())[0] + self._retention_ms
        return end_ms if own_ms is None else min(own_ms, end_ms)

    def _update_expiring(self) -> None:
        """Put the queue's earliest deadline into ``State.expiring``, or remove the queue if no task can expire now."""
        earliest_ms = self._next_deadline_ms()
        if earliest_ms is None or self._is_paused:
            self._expiring.remove(self._queue_name)
        else:
            self._expiring.put(self._queue_name, earliest_ms)
