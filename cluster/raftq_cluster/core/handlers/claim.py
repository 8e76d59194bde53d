"""Claim tasks, renew leases, and withdraw the claims of clients that have disconnected."""

from collections.abc import Sequence
from typing import Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import RENEWED, Event
from raftq_cluster.core.field_types import batch_of, content_bytes
from raftq_cluster.core.handlers import modify_parts
from raftq_cluster.core.handlers.guards import authorization, schedules
from raftq_cluster.core.handlers.jobs import unblocking
from raftq_cluster.core.handlers.limits import batches, costs, group_rates, shared_limits
from raftq_cluster.core.outcomes import (
    CLAIMED,
    MISSING,
    VERSION,
    Claimed,
    ClaimReplayed,
    Done,
    LostTask,
    Outcome,
    Refused,
    Renewed,
    TaskRow,
)
from raftq_cluster.core.rules import KEEPS_EXPIRED_LEASES
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.groups import Group
from raftq_cluster.core.tables.idempotency import record_key_of
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents, lifecycle, placement

# This limit keeps a claim's response within one network frame. A claim stops taking tasks once their total size reaches
# the limit. A claim of docs is refused if the docs exceed the limit.
MAX_CLAIM_BYTES: Final = 8 * 2**20
# The maximum number of tasks that one claim returns when it takes whole batches (``_claim_batches``). The claim skips a
# queue whose next batch could exceed this limit.
MAX_CLAIMED: Final = 1_000
NOTHING: Final = Claimed(())
"""The outcome of a claim that found no task."""


def claim(state: State, claim: op.Claim) -> Outcome:
    """Take ready tasks of some queues and hold them for the claimant."""
    if state.schedule_queues and schedules.are_reserved(state, claim):
        return schedules.RESERVED
    # A worker often finishes a dependency and claims again in the same log entry.
    if state.links.ended:
        unblocking.remove_ended_links(state)
    if state.touched_limits:
        shared_limits.settle(state)
    if claim.batch_queues:
        return _claim_batches(state, claim)
    if claim.batches_groups:
        return _claim_by_group(state, claim)
    if claim.limit == 1 and len(claim.queues) == 1:
        return _claim_one(state, claim)
    return _claim_tasks(state, claim)


def _claim_one(state: State, claim: op.Claim) -> Claimed:
    """A faster ``_claim_tasks`` for the most common claim: one task from one queue."""
    queue = state.queues.get(claim.queues[0])
    if queue is None or not queue.claimable_count(state.now_ms):
        return NOTHING
    return Claimed((_lease(state, queue, claim).row(),))


def _claim_tasks(state: State, claim: op.Claim) -> Claimed:
    queues = _claimable_queues(state, claim.queues)
    rows: list[TaskRow] = []
    size_bytes = 0
    while queues and len(rows) < claim.limit and size_bytes < MAX_CLAIM_BYTES:
        queue = _choose(state, queues)
        row = _lease(state, queue, claim).row()
        rows.append(row)
        size_bytes += _size_bytes(row)
        _recount(state, claim, queues, queue)
    return Claimed(tuple(rows))


def _recount(
    state: State, claim: op.Claim, queues: list[Queue], served: Queue, *, keeps_empty: bool = False
) -> None:
    """Update the list of a claim's claimable ``queues``, after it has taken tasks from the queue ``served``."""
    if served.limit is not None:  # the start has changed what the other members of the limit may do
        queues[:] = _claimable_queues(state, claim.queues)
    elif not (served.claimable_count(state.now_ms) or keeps_empty):
        queues.remove(served)


def _choose(state: State, queues: list[Queue]) -> Queue:
    """Choose uniformly among the queues, not among their tasks, so that a long queue does not starve a short one."""
    return queues[0] if len(queues) == 1 else queues[state.prng.below(len(queues))]


def _claim_batches(state: State, claim: op.Claim) -> Outcome:
    """Like ``claim``, but take a whole batch at a time from the queues in ``claim.batch_queues``."""
    batched = set(claim.batch_queues)
    queues = _claimable_queues(state, claim.queues)
    taken: list[TaskRow] = []
    turns_left = claim.limit
    bytes_left = MAX_CLAIM_BYTES
    while queues and turns_left > 0 and bytes_left > 0 and len(taken) < MAX_CLAIMED:
        queue = queues[state.prng.below(len(queues))]
        fits = len(taken) + queue.batch_size <= MAX_CLAIMED
        if queue.name not in batched and queue.claimable_count(state.now_ms):
            rows = [_lease(state, queue, claim).row()]
        elif fits and queue.has_batch(state.now_ms):
            lease_ms = queue.granted_lease_ms(claim)
            rows = batches.lease_batch(state, queue, claim.caller, lease_ms, bytes_left)
            shared_limits.settle(state)
        else:
            queues.remove(queue)
            continue
        # An empty queue is removed only when it is drawn again. Stored logs depend on the number of random draws.
        _recount(state, claim, queues, queue, keeps_empty=True)
        taken += rows
        turns_left -= 1
        bytes_left -= sum([_size_bytes(row) for row in rows])
    return Claimed(tuple(taken)) if taken else NOTHING


def _size_bytes(row: TaskRow) -> int:
    return len(row.value) + len(row.err) + (content_bytes(row.optional) if row.optional else 0)


def _lease(state: State, queue: Queue, claim: op.Claim, group: Group[Task] | None = None) -> Task:
    """Lease a queue's next task, and charge the queue's rate limits, unless the task is a started workflow."""
    running = queue.running() if queue.is_limited else None
    lease_ms = queue.granted_lease_ms(claim)
    task = lifecycle.lease(state, queue, claim.caller, lease_ms, claim.serial, group=group)
    if running is not None:
        if queue.running() > running:
            queue.consume_token(state.now_ms)
            group_rates.consume(state, queue, task.shared.group)
            if queue.limit is not None and queue.limit.budgets:
                costs.charge(state, queue.limit, task)
        if state.touched_limits:
            shared_limits.settle(state)
    return task


def withdraw(state: State, operation: op.Withdraw) -> Outcome:
    """Release the tasks of a claim whose client has disconnected, unless the claim was retried.

    A retry means that the client has come back and holds the tasks.

    If this was a task's first claim, its claim count is reset, because no worker has received the task.
    """
    key = record_key_of(operation)
    record = state.keys.get(key)
    if record is None:
        return Done()
    outcome = record.outcome()
    # Release nothing if the claim was retried. ``outcome`` is then a ``ClaimReplayed``.
    if isinstance(outcome, ClaimReplayed) or not isinstance(outcome, Claimed):
        return Done()
    state.keys.forget(key)
    for row in outcome.tasks:
        task = state.tasks.get(row.id)
        if task is not None and task.version == row.version:
            if row.claims == 1:
                lifecycle.reset_claims(state, task)
            count = row.expired_leases if state.rules >= KEEPS_EXPIRED_LEASES.log_format else 0
            release = op.Change(row.id, row.version, arrival=op.DELAY, expired_leases=count)
            modify_parts.commit_change(state, release, row.claimant)
    return Done()


def _claimable_queues(state: State, names: Sequence[str]) -> list[Queue]:
    queues = []
    for name in dict.fromkeys(names):
        queue = state.queues.get(name)
        if queue is not None and queue.claimable_count(state.now_ms):
            queues.append(queue)
    return queues


def renew(state: State, operation: op.Renew) -> Outcome:
    """Renew each lease separately. Hidden tasks, which the caller may not read, count as missing."""
    hidden = authorization.check_renewal(state, op.header_of(operation).grants, operation.targets)
    if isinstance(hidden, Refused):
        return hidden
    holder = operation.caller
    renewed: list[TaskRow] = []
    lost: list[LostTask] = []
    for target in operation.targets:
        reason = (
            MISSING
            if target.id in hidden
            else _reason_lost(state, target.id, target.version, holder)
        )
        if reason:
            lost.append(LostTask(target.id, reason))
        else:
            renewed.append(extend(state, state.tasks[target.id], holder, operation.lease_ms))
    return Renewed(tuple(renewed), tuple(lost))


def holds_none(state: State, operation: op.Renew) -> bool:
    """Return whether the claimant certainly holds none of the tasks. Such a renewal needs no log entry."""
    holder = operation.caller
    for target in operation.targets:
        task = state.tasks.get(target.id)
        if (
            task is not None
            and _is_current(state, task, target.version)
            and task.last_claimant() == holder
        ):
            return False
    return True


def _is_current(state: State, task: Task, version: int) -> bool:
    """Return whether a renewal that names ``version`` is up to date for this task.

    A cancellation gives a running job a new version without telling its worker. The worker must keep the lease until
    the function has stopped, so the previous version is accepted too. Older versions are refused, because they could
    come from an earlier claim.
    """
    if version == task.version:
        return True
    return version == task.version - 1 and task.is_cancelled() and state.is_active_job(task)


def _reason_lost(state: State, id_: str, version: int, claimant: str) -> str:
    """Return why a claimant cannot renew a task's lease, or "" if it can."""
    task = state.tasks.get(id_)
    if task is None:
        return MISSING
    if not _is_current(state, task, version):
        return VERSION
    # Refuse the renewal in three cases:
    # - The caller is not the task's claimant.
    # - The task was never claimed (version 0). Its ``claimant`` is then just the client that inserted it.
    # - The task stores a schedule. The scheduler never needs to renew a lease.
    if task.last_claimant() != claimant or task.queue.role == "schedules":
        return CLAIMED
    # A task stops counting as running when its lease expires, so a late renewal needs a free slot.
    is_running = task.is_held() or task.shared.started
    return "" if is_running or _has_free_slot(task) else CLAIMED


def _has_free_slot(task: Task) -> bool:
    """Return whether the concurrency limits of a task's queue, and those of its shared limit, let the task run."""
    queue = task.queue
    group = task.shared.group
    # The tasks of a batch share one slot in the queue, and one in each of their groups, while any of them is held.
    held_groups = queue.batches.get(batch_of(task.shared.optional), {})
    needs_slot = not held_groups
    needs_group_slot = group not in held_groups
    for limits in (queue,) if queue.limit is None else (queue, queue.limit):
        if needs_slot and limits.free_slots() <= 0:
            return False
        if needs_group_slot and limits.group_free_slots(group) <= 0:
            return False
    return True


def extend(state: State, task: Task, claimant: str, lease_ms: int) -> TaskRow:
    """Renew a task's lease, which may already have expired. The caller has checked that the task is unchanged."""
    if task.queue.has_lease_bounds:
        lease_ms = task.queue.effective.clamp_lease_ms(lease_ms)
    placement.take_out(state, task)
    task.version += 1
    contents.set_modified(state, task)
    placement.hold(state, task, lease_ms)
    state.events.append(Event(RENEWED, task.queue.name, task.id, task.version, claimant))
    return task.row()


# --- SQS ------------------------------------------------------------------------------------------


def _claim_by_group(state: State, claim: op.Claim) -> Claimed:
    """Like ``_claim_tasks``, but take as many tasks as possible from a group before turning to the next (SQS FIFO)."""
    queues = _claimable_queues(state, claim.queues)
    rows: list[TaskRow] = []
    size_bytes = from_group = 0
    group: Group[Task] | None = None  # if set, the next task comes from this group
    while queues and len(rows) < claim.limit and size_bytes < MAX_CLAIM_BYTES:
        if group is None:
            queue, from_group = _choose(state, queues), 0
        running = queue.running()
        row = _lease(state, queue, claim, group).row()
        rows.append(row)
        size_bytes += _size_bytes(row)
        from_group += 1
        may_go_on = queue.is_limited and queue.running() > running
        group = queue.next_in_batch(row.group, from_group, state.now_ms) if may_go_on else None
        if group is None:  # always so under a shared limit
            _recount(state, claim, queues, queue)
    return Claimed(tuple(rows))
