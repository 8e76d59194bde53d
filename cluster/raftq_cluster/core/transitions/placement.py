"""Move a task between its queue's ready list and the timers.

Every task is either ready or *waiting* (``task.pos <= WAITING``). A ready task is in its queue's ready list. A waiting
task is in the timers, until its arrival time or the end of its lease. To change a task, a handler first removes it from
its list with ``take_out``, and then calls ``place`` or ``hold``.
"""

from raftq_cluster.core.field_types import WORKFLOW, batch_of
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.task_lists import WAITING
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents


def take_out(state: State, task: Task, *, ends_run: bool = False) -> None:
    """Remove a task from the ready list or the timers, so that it can be changed and placed again.

    Pass ``ends_run`` if the change ends the task's lease. The time for which the task ran then counts against its
    group's fair share of the workers.
    """
    state.touched.append(task.seq)
    unlist(state, task, ends_run)


def unlist(state: State, task: Task, ends_run: bool) -> None:
    """Like ``take_out``, but without adding the task to the applied hash."""
    state.save(task)
    if task.pos <= WAITING:
        state.timers.remove(task)
        if task.last_claimant():
            if ends_run:
                task.queue.end_run(task, state.now_ms)
            task.queue.count_held(task, -1)
        else:
            task.queue.set_retrying(task, False)
    else:
        drop_ready(state, task)


def drop_ready(state: State, task: Task) -> None:
    """Remove a task from its queue's ready list.

    While a queue contains an expired task, claims on the queue are restricted (see ``Queue.claimable_count``).
    Removing a task can lift that restriction, so this function then wakes the waiting claims that can now succeed.
    """
    queue = task.queue
    was_blocked = queue.expiry.can_expire and queue.expiry.has_overdue_task(state.now_ms)
    queue.drop_ready(task)
    if was_blocked:
        state.notify_waiters(queue)


def place(state: State, task: Task) -> None:
    """Put a task back after ``take_out``: into the ready list if it is due, otherwise into the timers."""
    if task.at <= state.now_ms:
        make_ready(state, task)
    else:
        add_waiting(state, task)
        note_workflow_start(state, task)


def add_waiting(state: State, task: Task) -> None:
    """Put a task into the timers, and count it as held if it has a lease."""
    if task.last_claimant():
        task.queue.count_held(task, 1)
    elif task.work.claimed_at:
        task.queue.set_retrying(task, True)
    state.timers.add(task)


def hold(state: State, task: Task, lease_ms: int) -> None:
    """Start a lease on a task. The caller must first call ``take_out``, and set the task's claimant."""
    task.at = state.now_ms + lease_ms
    task.queue.count_held(task, 1)
    state.timers.add(task)
    if task.shared.kind == WORKFLOW:
        note_workflow_start(state, task)


def make_ready(state: State, task: Task) -> None:
    """Add a task to its queue's ready list, and wake a waiting claim. The task must not be in the timers."""
    queue = task.queue
    if task.at < queue.place_floor and not task.work.place:
        contents.set_place(state, task, queue.place_floor)
    queue.add_ready(task)
    if not queue.paused:
        state.claims_to_wake[queue.name] = state.claims_to_wake.get(queue.name, 0) + 1


def reorder(state: State, task: Task, place: int, seq: int) -> None:
    """Move a task in the claim order, by giving it a new sort time (``place``) and insertion number (``seq``).

    The task's group must keep its turn among the queue's groups, so this function updates the sorted list directly.
    Calling ``take_out`` on a group's only ready task would empty the group for a moment, which loses the turn.
    """
    state.touched.append(task.seq)
    state.save(task)
    index = state.timers if task.pos <= WAITING else task.queue.list_to_reorder(task)
    index.remove(task)
    task.seq = seq
    contents.set_place(state, task, place)
    index.add(task)


def note_workflow_start(state: State, task: Task) -> None:
    """Mark a workflow as started if a worker holds it and it has a journal. Call this when either becomes true.

    A started workflow counts toward ``max_running`` and ``max_running_per_group`` until it leaves its queue.
    Because it is already counted, it can be claimed again regardless of concurrency and rate limits. This function
    need not update the number of running tasks, which already includes every task that a worker holds.
    """
    shared = task.shared
    if (
        shared.kind == WORKFLOW
        and not shared.started
        and task.is_held()
        and state.has_journal(task)
        # A started workflow keeps its concurrency slot. Skip a task in a batch, which has no slot of its own.
        and not batch_of(shared.optional)
    ):
        contents.set_fields(state, task, started=True)
        task.queue.use_groups()
