"""Form a batch: several tasks of one queue that are claimed together, and count as one task toward the queue's limits.

A batch is *due* when ``batch_size`` tasks may run, or when the oldest of them has been ready for ``batch_wait_ms``
(``Queue.batch_due_ms``). Until then they are ordinary ready tasks. ``tables/claim_order/groups`` describes which tasks
are chosen.
The only record of a batch is an id in the field ``batch`` of each member, which is cleared when the lease ends.

To find the task that makes a batch fail, a task can be restricted to smaller batches. That happens if a worker sets the
task's ``max_batch``, or if the task's leases keep expiring. If the batch being formed is already too large for such a
task, the result depends on the queue's order:

- In a sorted order, the batch ends there, and the task begins the next batch.
- In random order, other members are put back until the task fits. Otherwise the task might never be claimed.
"""

from raftq.wire.names import SUSPECT_EXPIRED_LEASES
from raftq_cluster.core.field_types import OptionalFields, content_bytes
from raftq_cluster.core.handlers.limits import costs, group_rates
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.groups import Group
from raftq_cluster.core.tables.claim_order.task_lists import STRICT
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.store.overhead import shared_bytes
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_fields import SharedFields, in_batch
from raftq_cluster.core.transitions import lifecycle


def lease_batch(
    state: State, queue: Queue, claimant: str, lease_ms: int, max_bytes: int
) -> list[TaskRow]:
    """Claim the next batch of a queue, which must have one.

    The batch is cut off once its size reaches ``max_bytes``.
    """
    state.save_queue(queue)
    # Workflows that resume after a wait are claimed one at a time, not in a batch. A batch takes one concurrency slot
    # for all its members, but each of these workflows already holds its own slot.
    if queue.woken():
        is_round_robin = queue.is_round_robin(state.now_ms)
        twin = queue.use_groups().next_group(may_start=False, is_round_robin=is_round_robin)
        return [lifecycle.lease(state, queue, claimant, lease_ms, group=twin).row()]
    members = take_members(state, queue, max_bytes)
    # Take the batch's id from ``state.seq``, because that counter stays unique after an import or a move between
    # shards.
    state.seq += 1
    # Give each member a copy of its ``SharedFields`` that has the batch's id. Most members share one such object, so
    # copy each distinct object only once. That is much faster than ``contents.set_fields`` (``scripts/bench batches``).
    copies: dict[SharedFields, tuple[SharedFields, int]] = {}  # old fields -> (copy, added bytes)
    for task in members:
        if task.shared not in copies:
            copy = in_batch(task.shared, state.seq)
            copies[task.shared] = copy, shared_bytes(copy) - shared_bytes(task.shared)
        if state.copies is not None:
            state.save(task)
        state.touched.append(task.seq)
        task.shared, added_bytes = copies[task.shared]
        state.overhead.size_bytes += added_bytes
        lifecycle.lease(state, queue, claimant, lease_ms, member=task)
    state.events[-1] = state.events[-1]._replace(batch_size=len(members))
    queue.consume_token(state.now_ms)
    group_rates.consume(state, queue, members[0].shared.group)
    if queue.limit is not None and queue.limit.budgets:
        for task in members:
            costs.charge(state, queue.limit, task)
    return [task.row() for task in members]


def take_members(state: State, queue: Queue, max_bytes: int) -> list[Task]:
    """Remove the members of the next batch from the ready tasks, and return them in the queue's order."""
    group = _due_group(state, queue) if queue.batch_per_group else None
    members: list[Task] = []
    limit = queue.batch_size if group is None else queue.batch_size_of(group.name)
    while True:
        if group is None and not queue.is_sorted:
            state.sorts_left -= queue.sort_some(state.sorts_left, state.now_ms)
        following = queue.peek_next(state.now_ms, group)
        if following is not None and _largest_batch(following) <= len(members):
            return members
        task = queue.take_next(state.prng, state.now_ms, group)
        limit = min(limit, _largest_batch(task))
        while len(members) >= limit:
            queue.add_ready(members.pop())
        members.append(task)
        max_bytes -= len(task.value) + len(task.shared.err) + content_bytes(task.shared.optional)
        if len(members) == limit or max_bytes <= 0 or not _has_next(queue, group):
            return members


def _due_group(state: State, queue: Queue) -> Group[Task]:
    """Return the next group whose batch is full or has waited long enough.

    The group's ready tasks are sorted first. Sorting stops early if this log entry uses up its budget (``sorts_left``).
    """
    groups = queue.use_groups()
    while True:
        group = groups.next_due_group(
            state.now_ms, is_round_robin=queue.is_round_robin(state.now_ms)
        )
        count = groups.sort_group(group, state.sorts_left)
        if not count:
            return group
        state.sorts_left -= count


def _has_next(queue: Queue, group: Group[Task] | None) -> bool:
    if group is None:
        return queue.eligible_count() > 0
    ready = len(group.ready)
    return ready > 0 and (queue.order.name != STRICT or group.ready.sorted_count() == ready)


def _largest_batch(task: Task) -> int:
    """Return the size of the largest batch that a ready task may join.

    A task that crashes its worker makes the leases of the whole batch expire. To limit the damage, a task runs alone in
    two cases:

    - Several of its leases have expired, so the task may be causing crashes.
    - One more expired lease would dead-letter the task.
    """
    queue = task.queue
    work = task.work
    expired = work.expired_leases + (1 if task.last_claimant() else 0)
    most = queue.effective.max_expired_leases
    if expired >= SUSPECT_EXPIRED_LEASES or (most is not None and expired + 1 >= most):
        return 1
    optional = task.shared.optional
    return (OptionalFields(*optional).max_batch if optional else 0) or queue.batch_size
