"""A task, as the state machine stores it.

Tasks are mutable, for speed. Replacing an immutable object at each change would make the most frequent operations take
ten times as long (``scripts/bench``, core). Code outside the state machine gets an immutable copy of a task, a
:class:`TaskRow`.
"""

from typing import TYPE_CHECKING, Any

from raftq_cluster.core.field_types import (
    PLACE,
    OptionalFields,
    cancelled_of,
    is_suspended,
    with_fields,
)
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.stored_value import Value
from raftq_cluster.core.tables.claim_order.task_lists import (
    STRICT,
    WAITING,
    Item,
)
from raftq_cluster.core.tables.task_fields import shared_of, work_of
from raftq_cluster.core.tables.task_state import is_dead_lettered

if TYPE_CHECKING:
    from raftq_cluster.core.tables.queue import Queue


class Task(Item):
    """A task: the fields of :class:`TaskRow`, and the task's position in its queue.

    The position, ``pos``, is 0 or more for a ready task. It is ``WAITING`` (-2) or less for a delayed or held task.

    Some fields are in the objects ``shared`` and ``work``, which many tasks can share; see ``task_fields``.

    If a task is not ready, ``work.claimant`` names the client that holds it, if any. A task at version 0 is never held:
    its claimant only shows who inserted it.
    """

    __slots__ = ("created", "epoch", "id", "queue", "serial", "value", "version")

    queue: "Queue"
    id: str
    version: int
    value: Value
    created: int
    serial: int
    # Snapshots are numbered by epoch. Before the task changes, each running snapshot with a higher epoch than the
    # task's gets a copy of the task; see ``copy_on_write``.
    epoch: int

    @property
    def modified(self) -> int:
        """The time of the task's last change."""
        return self.work.modified or self.created

    def row(self, has_value: bool = True) -> TaskRow:
        """Return an immutable copy of the task's fields."""
        shared, work = self.shared, self.work
        return TaskRow(
            self.id,
            self.version,
            self.queue.name,
            self.at,
            self.value if has_value else b"",
            shared.encoding,
            work.claimant,
            work.claims,
            shared.attempt,
            shared.priority,
            shared.err,
            self.created,
            work.modified or self.created,
            self.serial,
            shared.origin,
            work.expired_leases,
            " ".join(shared.after) if shared.after else "",
            shared.group,
            shared.kind,
            shared.optional,
        )

    def saved(self) -> tuple[int, tuple[Any, ...]]:
        """Return the insertion number and a copy of the fields, for a snapshot.

        This method runs for each task, so it must be fast (``scripts/bench restart``). It therefore repeats the code of
        ``row()`` and ``TaskRow.stored`` instead of calling them.
        """
        shared, work = self.shared, self.work
        fields = (
            self.id,
            self.version,
            self.queue.name,
            self.at,
            self.value,
            shared.encoding,
            work.claimant,
            work.claims,
            shared.attempt,
            shared.priority,
            shared.err,
            self.created,
            work.modified or self.created,
            self.serial,
            shared.origin,
            work.expired_leases,
            " ".join(shared.after) if shared.after else "",
            shared.group,
            shared.kind,
        )
        optional = shared.optional
        if work.place or work.claimed_at:
            optional = with_fields(optional, place=work.place, claimed_at=work.claimed_at)
        if optional:
            return self.seq, (*fields, optional)
        return self.seq, fields

    def current_place(self, now_ms: int) -> int:
        """Return the ``Work.place`` that keeps the task's position in the claim order when its ``at`` changes.

        Return 0 for a delayed task that has no position yet.
        """
        return self.work.place or (self.at if self.pos >= 0 or self.at <= now_ms else 0)

    def last_place(self, now_ms: int, *, is_delayed: bool) -> int:
        """Return the ``Work.place`` that sends the task to the back of the claim order.

        In strict order, a task that has been claimed keeps its position instead.
        """
        if self.work.claimed_at and self.queue.order.name == STRICT:
            return self.work.place
        if is_delayed:
            return 0
        # Add 1 to avoid a tie with tasks that became ready in this millisecond. Ties are broken by insertion order,
        # which could leave this task in front. Ties are common in tests, where the clock stands still.
        return max(now_ms, self.work.place, self.queue.place_floor) + 1

    def run_ms(self, now_ms: int) -> int:
        """Return how long the task has occupied a worker under the lease that ends now.

        If a task's lease expires for the first time, the run counts only until the last renewal, because the worker has
        probably died. Later expired leases count in full, because the task itself probably causes them.
        """
        is_first_expiry = self.at <= now_ms and not self.work.expired_leases
        return (self.modified if is_first_expiry else now_ms) - self.work.claimed_at

    def last_claimant(self) -> str:
        """Return the client that has the task's lease, even if it has expired, or ""."""
        return self.work.claimant if self.version else ""

    def holder(self) -> str:
        """Return the client that has a live lease on the task, or ""."""
        return self.last_claimant() if self.pos <= WAITING else ""

    def is_held(self) -> bool:
        """Return whether a claimant holds the task under a live lease."""
        return self.holder() != ""

    def may_be_changed_by(self, caller: str) -> bool:
        """The rule of ownership: while a task is held, only its holder may change or delete it."""
        is_ready = self.pos > WAITING  # so any lease has expired
        return is_ready or self.last_claimant() in ("", caller)

    def has_ended(self) -> bool:
        """Return whether the task is in a done queue, which keeps finished tasks."""
        return self.queue.role == "done"

    def is_cancelled(self) -> bool:
        """Return whether the task is cancelled. A worker may still have a lease on a cancelled task."""
        return cancelled_of(self.shared.optional) != ""

    def is_dead_lettered(self) -> bool:
        """Return whether the task is in a dead-letter queue, which can have any name."""
        return is_dead_lettered(self.queue.role, self.shared.origin)

    def state(self) -> str:
        """Return ``ready``, ``claimed`` or ``delayed``. The task must not be deleted."""
        if self.pos > WAITING:
            return "ready"
        return "claimed" if self.is_held() else "delayed"

    def is_in_state(self, state: str) -> bool:
        """Return whether the task is in the given state.

        The argument is compared with ``self.state()``. A delayed task also matches its ``cause_of_delay()``.
        """
        own = self.state()
        return state == own or (own == "delayed" and state == self.cause_of_delay())

    def cause_of_delay(self) -> str:
        """Return why a task is delayed: ``blocked``, ``retrying`` after an error, ``suspended`` or ``scheduled``."""
        if self.shared.after:
            return "blocked"
        if self.shared.err and not self.has_ended():
            return "retrying"
        return "suspended" if is_suspended(self.shared.optional) else "scheduled"


def make_task(row: TaskRow, queue: "Queue", seq: int, epoch: int) -> Task:
    """Create a task from a row. The caller must then add the task to the queue's ready or waiting tasks."""
    place = claimed_at = 0
    # A snapshot stores ``place`` and ``claimed_at`` among the optional fields. Move them back to ``Work``.
    if len(row.optional) > PLACE:
        fields = OptionalFields(*row.optional)
        place, claimed_at = fields.place, fields.claimed_at
        row = row._replace(optional=with_fields(fields, place=0, claimed_at=0))
    task = Task()
    task.queue = queue
    task.id = row.id
    task.version = row.version
    task.value = row.value
    task.created = created = row.created
    task.serial = row.serial
    # If the two times are equal, use one ``int`` object for both, which saves memory.
    task.at = created if row.at == created else row.at
    task.shared = shared_of(row)
    task.work = work_of(row, place, claimed_at)
    task.seq = seq
    task.epoch = epoch
    return task
