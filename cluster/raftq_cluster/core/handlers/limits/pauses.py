"""Pause and resume a group, and snooze a group or a queue; see ``tables/claim_order/pauses``.

Both a pause and a snooze stop all claims:

- An operator pauses a group with the operation ``PauseGroup``.
- A worker requests a snooze as part of releasing a task that it holds. The delay of the release then applies to the
  task's whole group or queue. The release and the snooze are atomic, so no claim can come between them.

Because any worker can snooze its queue, a snooze lasts at most ``MAX_SNOOZE_MS``, and an operator can end it early.

If the table of pauses is full, only the released task is delayed. The snooze is not refused, because that would fail
the worker's whole commit.
"""

from collections.abc import Iterable
from typing import Final

from raftq.wire.names import MAX_SNOOZE_MS, is_topic, names_topics, role_of, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import CONFIGURED, Event
from raftq_cluster.core.handlers.limits import causes
from raftq_cluster.core.outcomes import Done, Outcome, Pause, Refused, store_full
from raftq_cluster.core.patterns import expanded
from raftq_cluster.core.permissions import ADMIN, allows
from raftq_cluster.core.rules import TOPICS_BY_NAME
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.pauses import MAX_PREFIX_PAUSES
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import queue_controls

_DONE: Final = Done()
_TOO_MANY: Final = store_full("max_paused_groups", MAX_PREFIX_PAUSES)
_NO_RELEASE: Final = Refused(
    "invalid", "a snooze must release a task that you have claimed, with delay_ms, in its queue"
)


def pause_group(state: State, operation: op.PauseGroup) -> Outcome:
    """Pause or resume a group. A pause replaces the group's earlier pause, and resuming also ends its snooze.

    With ``is_path``, a separate pause is stored for each queue that the path matches now. The path itself is not
    stored, so a claim only has to look up the pauses of its own queue.
    """
    queue = operation.queue
    if operation.is_paused:
        if not operation.is_path and is_app(state, queue):
            return Refused("invalid", f"{queue} is an app: give it as path, not as queue")
        if state.settings.get(queue).unit:
            return Refused("invalid", f"{queue} is a budget: pause the group in its limits")
        until = state.now_ms + operation.ms if operation.ms else 0
        names = selected(operation, _work_queues(state, queue) if operation.is_path else ())
        new = [Pause(name, operation.group, False, until, operation.reason) for name in names]
        if not new:
            return Refused("invalid", f"no function or queue matches {queue}")
        if not state.pauses.has_room_for_all(new):
            return _TOO_MANY
        for pause in new:
            queue_controls.add_pause(state, pause)
    else:
        for name in selected(operation, state.pauses.by_queue):
            while (old := state.pauses.blocking(name, operation.group)) is not None:
                queue_controls.remove_pause(state, old)
    # This event has no task.
    token = op.header_of(operation).token_name
    state.events.append(Event(CONFIGURED, queue, "", 0, operation.claimant, token=token))
    return _DONE


def selected(operation: op.PauseGroup | op.ConfigureGroup, known: Iterable[str]) -> list[str]:
    """Return the queues that an operation applies to, sorted.

    For a path, these are the ``known`` queues at or below it on which the caller has the permission ``admin``.
    """
    if not operation.is_path:
        return [operation.queue]
    below = operation.queue.removesuffix("/*") + "/"
    grants = op.header_of(operation).grants
    names = [name for name in known if f"{name}/".startswith(below)]
    return sorted([name for name in names if grants is None or allows(grants, ADMIN, name)])


def is_app(state: State, name: str) -> bool:
    """Return whether ``name`` is an app: it has declared functions below it, and is not a queue itself."""
    functions = state.docs.functions
    below = f"{name}/"
    is_queue = name in functions or name in state.queues
    return not is_queue and any(function.startswith(below) for function in functions)


def _work_queues(state: State, path: str) -> set[str]:
    """Return the work queues that are candidates for a path such as ``/shop/*``. ``selected`` then filters them.

    A path without ``/*`` is itself a candidate even if no such queue exists yet, unless the path names an app.
    """
    name = path.removesuffix("/*")
    with_tasks = map(work_queue_of, state.queues.matching([f"{name}/"], [name]))
    declared = [function for function in state.docs.functions if function.startswith(name)]
    known = {queue for queue in (*with_tasks, *declared) if role_of(queue) == "work"}
    if state.rules >= TOPICS_BY_NAME.log_format and not names_topics(path):
        known = {queue for queue in known if not is_topic(queue)}
    return known | {name} if name == path and not is_app(state, name) else known


def snooze_refusal(state: State, operation: op.Modify) -> Refused | None:
    """Return a refusal if a change requests a snooze that is not allowed.

    A change may request a snooze only if it releases a task that the caller holds. This function assumes that all
    changed tasks exist.
    """
    for change in operation.changes:
        if change.options and change.options.snooze:
            claimant = state.tasks[change.id].last_claimant()
            is_release = change.arrival == op.DELAY and change.queue is None
            if claimant != operation.caller or not is_release:
                return _NO_RELEASE
    return None


def snooze(state: State, task: Task, ms: int, options: op.ChangeOptions) -> None:
    """Stop claims from a task's group or queue for ``ms``, unless an existing snooze already lasts longer."""
    new = _new_snooze(state, task, ms, options)
    if new is not None and ms > 0:
        old = state.pauses.get(new.queue, new.group, is_snooze=True)
        if old is None or old.until < new.until:
            queue_controls.add_pause(state, new)
            if new.group is None and new.queue in state.limits:
                causes.note(state, new.queue, task, new.until)


def holds(state: State, task: Task, options: op.ChangeOptions) -> bool:
    """Return whether a task that is being released will be held back by a snooze of its whole group or queue.

    A snooze is a temporary pause that a worker asks for. If the result is True, the task needs no delay of its own, and
    becomes claimable as soon as the snooze ends.
    """
    return not options.after and _new_snooze(state, task, 0, options) is not None


def _new_snooze(state: State, task: Task, ms: int, options: op.ChangeOptions) -> Pause | None:
    """Return the ``Pause`` that snoozes a task's group or queue.

    The scopes ``limit`` and ``limit_group`` snooze the queue's shared limit instead, if it has one.

    Return None if the snooze applies to this task only, or if the table of pauses is full.
    """
    if options.snooze == "job":
        return None
    limit = task.queue.limit if options.snoozes_limit else None
    queue = (limit or task.queue).name
    group = task.shared.group if options.snooze in ("group", "limit_group") else None
    new = Pause(queue, group, True, state.now_ms + min(ms, MAX_SNOOZE_MS), options.snooze_reason)
    return new if state.pauses.has_room_for(new) else None


def end_queue_snoozes(state: State, pattern: str) -> None:
    """End the queue-wide snoozes of the queues that match a pattern, because an operator has resumed them."""
    for queue in expanded(pattern, state.pauses.by_queue):
        if (old := state.pauses.get(queue, None, is_snooze=True)) is not None:
            queue_controls.remove_pause(state, old)


def end_due(state: State, limit: int) -> None:
    """End up to ``limit`` pauses and snoozes whose time has passed."""
    for pause in state.pauses.due(state.now_ms, limit):
        queue_controls.remove_pause(state, pause)
