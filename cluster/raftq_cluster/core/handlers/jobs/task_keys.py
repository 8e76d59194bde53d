"""Decide what an insert does if its key is in use, and replace the old task in the same step.

A key is not an identity: each use of a key is a task with an id of its own. The insert's rule,
``InsertOptions.key_rule``, decides between keeping the old task, which makes the insert a *duplicate*, and replacing
it:

    old task                          fail      keep        replace_failed   replace
    delayed, blocked, ready, held     refused   duplicate   duplicate        replaced
    finished and kept                 refused   duplicate   duplicate        replaced
    dead-lettered, cancelled          refused   duplicate   replaced         replaced

An insert without a rule has the rule ``fail``. If the old task is a workflow, ``replace_failed`` acts like ``keep``. If
the modification itself deletes or finishes the old task, the key is free under every rule. The rule
``replace_failed_or_fail`` is like ``replace_failed``, with "refused" in place of "duplicate". It is for callers that
rely on the new task's id. The rule ``replace_ended`` is for a signal that starts its workflow. It acts like ``replace``
if the old task has ended (``inbox.reopens``), and otherwise like ``keep``.

A task that is kept only for an undo of its deletion counts as deleted: its key is free.

Under every rule, an insert is refused if the old task is in another named group. Groups can represent tenants, and one
tenant must not get another tenant's result or remove its task. There is one exception: a task that has ended by a
cancellation can be replaced across groups.

What becomes of a replaced task depends on its state:

- A task that has ended stays where it is.
- A task that a worker holds may finish, but is not retried (see ``cancellation``). The new task waits for it to end.
- A workflow that has started continues (see ``cancellation.continues``). The new task waits for it to end.
- Any other task with logs moves to its queue of finished tasks, where the logs can still be read.
- Any other task is deleted, and the new task takes its position in the queue (see ``_takes_place``).

The dependents of a replaced task that has not ended wait for the new task instead. But a dependent stays with the old
task if it needs that task's result (``after_needs``), or if the old task was cancelled. Such a dependent is cancelled
unless the old task succeeds. ``replacements`` extends this to the dependents that are inserted shortly afterwards.
"""

from collections.abc import Container, Sequence
from typing import Any, Final, NamedTuple

from raftq.wire.names import is_done_queue, key_conflict
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import (
    NEEDS_RESULT,
    WORKFLOW,
    OptionalFields,
    after_needs_of,
    key_of,
    with_fields,
)
from raftq_cluster.core.handlers import undo
from raftq_cluster.core.handlers.cancellation import REPLACED, continues
from raftq_cluster.core.handlers.jobs import renumbering, replacements
from raftq_cluster.core.handlers.jobs.unblocking import remove_ended_links_of
from raftq_cluster.core.handlers.modify_parts import end_cancelled
from raftq_cluster.core.handlers.workflows.inbox import reopens
from raftq_cluster.core.outcomes import Modified, Refused, TaskRow
from raftq_cluster.core.rules import STRICT_WITHOUT_MAX_DELAY
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.task_lists import STRICT
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents, dependencies, lifecycle, placement
from raftq_cluster.core.transitions.queue_controls import settings_of

_CHANGED_AND_REPLACED: Final = Refused(
    "invalid", "a task cannot be changed and replaced in the same modification"
)
_SAME_KEY_TWICE: Final = Refused("invalid", "two inserts into one queue have the same key")
_TOO_MANY: Final = Refused(
    "too_large",
    "the task with this key cannot be replaced, because too many tasks wait for it, directly or indirectly:"
    f" the limit is {renumbering.MAX_COST:,}, where each task and each id in its field 'after' counts as one",
)


class Plan(NamedTuple):
    """How the key conflicts of a transaction's inserts are resolved. Each dict is keyed by the insert's position."""

    duplicates: dict[int, Task]  # the existing task that is kept instead of the insert
    replaced: dict[int, Task]
    followed: dict[int, Task]  # the replaced tasks that keep running and block the new task
    # The old tasks that the same transaction deletes or finishes. Their keys become free.
    freed: dict[int, Task]
    # The positions of the inserts that must not be refused just because their key is in use.
    decided: set[int]
    # A refusal for each insert whose key belongs to a task of another group, or whose options the queue cannot keep.
    refusals: list[Refused]


NO_KEYS: Final = Plan({}, {}, {}, {}, set(), [])
"""The result of ``plan`` if no insert has a key."""


def plan(state: State, operation: op.Modify) -> Plan:
    """Decide what each insert with a key does, without changing anything. The module docstring has the rules."""
    result = NO_KEYS
    ended: set[str] | None = None
    for position, insert in enumerate(operation.inserts):
        if not key_of(insert.optional):
            continue
        if ended is None:
            result = Plan({}, {}, {}, {}, set(), [])
            ended = _ended_by(operation)
        _plan_insert(state, result, operation, position, ended)
        conflict = group_conflict(state, insert, ended, replaces=position in result.replaced)
        if conflict := conflict or _order_conflict(state, insert):
            result.refusals.append(Refused("invalid", conflict))
    return result


def _order_conflict(state: State, insert: op.Insert) -> str:
    """Return an error message for a ``max_delay_ms`` that the queue cannot keep (see ``_takes_place``), or ""."""
    is_checked = state.rules >= STRICT_WITHOUT_MAX_DELAY.log_format
    if not (is_checked and insert.options_or_default.max_delay_ms):
        return ""
    if settings_of(state, insert.queue).order != STRICT:
        return ""
    return (
        f"max_delay cannot be used in {insert.queue}, whose order strict puts each replacement last:"
        " choose the order fifo"
    )


def group_conflict(
    state: State, insert: op.Insert, ended: Container[str] = (), *, replaces: bool = False
) -> str:
    """Return an error message if an insert's key belongs to a task of another named group, and otherwise "".

    The tasks with the ids in ``ended`` are ignored.
    """
    if not insert.group:
        return ""
    queue, key = insert.queue, key_of(insert.optional)
    holders = [state.tasks[id_] for id_ in state.task_keys.still_running(queue, key)]
    old = state.task_keys.latest(queue, key)
    if old and not ((replaces and old.is_cancelled() and old.has_ended()) or undo.yields_key(old)):
        holders.append(old)
    for holder in holders:
        conflict = key_conflict(queue, key, insert.group, holder.shared.group)
        if conflict and holder.id not in ended:
            return conflict
    return ""


def _plan_insert(
    state: State, result: Plan, operation: op.Modify, position: int, ended: set[str]
) -> None:
    insert = operation.inserts[position]
    queue, key = insert.queue, key_of(insert.optional)
    rule = insert.options_or_default.key_rule
    if rule == op.REPLACE_ENDED:
        rule = op.REPLACE if reopens(state, operation, insert) else op.KEEP_OLD
    old = state.task_keys.latest(queue, key)
    running = state.task_keys.still_running(queue, key)
    if old is None:
        if running and ended.issuperset(running):
            result.freed[position] = state.tasks[running[0]]
        elif running and rule == op.KEEP_OLD:
            result.duplicates[position] = state.tasks[running[0]]
    elif old.id in ended or undo.yields_key(old):
        result.freed[position] = old
    elif rule == op.REPLACE or (rule in op.REPLACING_RULES and _has_failed(old)):
        result.replaced[position] = old
        if _goes_on(state, old, has_predecessor=bool(running)):
            result.followed[position] = old
    elif rule in (op.FAIL, op.REPLACE_FAILED_OR_FAIL):
        return
    else:
        result.duplicates[position] = old
    if rule != op.FAIL or position in result.freed:
        result.decided.add(position)


def _ended_by(operation: op.Modify) -> set[str]:
    """Return the ids of the tasks that a transaction deletes, or moves to a done queue, which keeps finished tasks."""
    moved = [change.id for change in operation.changes if is_done_queue(change.queue or "")]
    return {*moved, *[delete.id for delete in operation.deletes]}


def _goes_on(state: State, old: Task, *, has_predecessor: bool) -> bool:
    """Return whether the task ``old`` keeps running after a new task with the same key has replaced it.

    A task keeps running if a worker holds it, or if it is a workflow that has started. Normally, a workflow counts as
    started once it has a journal entry or has received a message.

    ``has_predecessor`` is true if an even earlier task with that key is still running. In that case, a message alone is
    not enough. This rule keeps waiting workflows from piling up under one key.
    """
    if old.has_ended():
        return False
    is_only_queued = has_predecessor and not state.has_journal(old)
    return old.is_held() or (continues(state, old.row()) and not is_only_queued)


def _has_failed(task: Task) -> bool:
    """Return whether the rule ``replace_failed`` may replace a task.

    It never replaces a workflow, because the new workflow would repeat the completed steps.
    """
    return (task.is_cancelled() or task.is_dead_lettered()) and task.shared.kind != WORKFLOW


def conflict_refusal(operation: op.Modify, keys: Plan) -> Refused | None:
    """Refuse two inserts with the same key, and the inserts for which ``plan`` has found a refusal."""
    scoped = [
        (insert.queue, key) for insert in operation.inserts if (key := key_of(insert.optional))
    ]
    if len(set(scoped)) < len(scoped):
        return _SAME_KEY_TWICE
    return keys.refusals[0] if keys.refusals else None


def refusal(state: State, operation: op.Modify, keys: Plan) -> Refused | None:
    """Refuse to replace a task that the transaction also changes, or that has too many dependents."""
    changed = {change.id for change in operation.changes}
    cost = 0
    for old in keys.replaced.values():
        if old.id in changed:
            return _CHANGED_AND_REPLACED
        if _passes_on_dependents(state, old):
            cost += renumbering.cost_of(renumbering.with_dependents(state, [old]))
            if cost > renumbering.MAX_COST:
                return _TOO_MANY
    return None


def stopped_by(keys: Plan) -> list[Task]:
    """Return the replaced tasks that the transaction deletes, or moves to their queues of finished tasks."""
    return [
        old for at, old in keys.replaced.items() if not (old.has_ended() or at in keys.followed)
    ]


def net_effect(state: State, operation: op.Modify, keys: Plan) -> op.Modify:
    """Return a modification with the same effect on the number of tasks in each queue, for the limit ``max_tasks``.

    A duplicate adds no task. A replaced task that leaves its queue counts as a delete.
    """
    applied = without_duplicates(state, operation, keys)
    stopped = [op.Delete(old.id, old.version) for old in stopped_by(keys)]
    return applied._replace(deletes=[*applied.deletes, *stopped])


def without_duplicates(state: State, operation: op.Modify, keys: Plan) -> op.Modify:
    """Return the transaction without its duplicates: the inserts that are skipped because their key is in use.

    A task that was to wait for a duplicate waits for the existing task instead. Each new task also waits for any
    earlier tasks with its key that are still running.
    """
    if not keys.decided:
        return operation
    kept_ids = {operation.inserts[position].id: old.id for position, old in keys.duplicates.items()}
    inserts = []
    for position, insert in enumerate(operation.inserts):
        if position not in keys.duplicates:
            running = _running_before(state, insert, keys.followed.get(position))
            due = _within_max_delay(state, insert, keys.replaced.get(position))
            inserts.append(_relinked(due, due.options_or_default, kept_ids, running))
    changes = [
        _relinked(change, change.options_or_default, kept_ids, ()) for change in operation.changes
    ]
    return operation._replace(inserts=inserts, changes=changes)


def _within_max_delay(state: State, insert: op.Insert, old: Task | None) -> op.Insert:
    """Make an insert due at most ``max_delay_ms`` after the first of the unclaimed tasks that it replaces.

    If the task has to wait for others, its delay begins when they have ended, and ``unblocking`` shortens it again.
    """
    max_delay_ms = insert.options_or_default.max_delay_ms
    if not max_delay_ms or insert.arrival != op.DELAY:
        return insert
    due_by = state.now_ms + max_delay_ms
    if old is not None and old.queue.name == insert.queue and not old.work.claims:
        first_due_by = OptionalFields(*old.shared.optional).due_by or old.created + max_delay_ms
        due_by = min(due_by, first_due_by)
    delay_ms = min(insert.ms, max(0, due_by - state.now_ms))
    return insert._replace(ms=delay_ms, optional=with_fields(insert.optional, due_by=due_by))


def _relinked(part: Any, options: Any, kept_ids: dict[str, str], more: Sequence[str]) -> Any:
    """Return an insert or change with updated dependencies.

    ``kept_ids`` maps the id of each skipped insert to the id of the existing task to wait for instead. ``more`` lists
    additional ids to wait for.
    """
    after = (*[kept_ids.get(id_, id_) for id_ in options.after], *more)
    return part._replace(options=options._replace(after=after)) if after else part


def _running_before(state: State, insert: op.Insert, followed: Task | None) -> list[str]:
    ids = list(state.task_keys.still_running(insert.queue, key_of(insert.optional)))
    return ids if followed is None else [*ids, followed.id]


def release_keys(state: State, keys: Plan) -> None:
    """Mark the old tasks as replaced, which frees their keys. Call this before the new tasks are inserted."""
    for old in (*keys.replaced.values(), *keys.freed.values()):
        contents.set_fields(state, old, replaced=True)


def retire(state: State, operation: op.Modify, keys: Plan) -> None:
    """Stop the replaced tasks, and transfer their dependents to the new tasks.

    Call this after the new tasks' own dependencies have been recorded.
    """
    budget = renumbering.MAX_COST
    for position, old in keys.replaced.items():
        new = state.tasks[operation.inserts[position].id]
        replacements.remember(state, old, new)
        if budget > 0 and _passes_on_dependents(state, old) and not new.has_ended():
            budget -= _pass_on_dependents(state, old, new)
    header = op.header_of(operation)
    for old in stopped_by(keys):
        # Set a reason even if the task is deleted next, because its remaining dependents are told why it ended.
        contents.set_fields(state, old, cancelled=REPLACED, reason_code="replaced")
        if old.id in state.logs:
            end_cancelled(state, old)
            continue
        # Delete the task, and mark the resulting event as a replacement. Take the event's index first, because the
        # deletion can append a second event, for the task's parent workflow.
        event = len(state.events)
        lifecycle.delete(state, old, header.by or operation.claimant, token=header.token_name)
        state.events[event] = state.events[event]._replace(error=REPLACED)
    for position, old in keys.replaced.items():
        new = state.tasks[operation.inserts[position].id]
        if _takes_place(state, old, new):
            placement.reorder(state, new, old.current_place(state.now_ms), old.seq)


def _takes_place(state: State, old: Task, new: Task) -> bool:
    """Return whether a new task inherits the queue position and insertion number of the old task that it replaces.

    Inheriting the position prevents starvation. Otherwise, a task that is replaced frequently would keep moving to the
    back of the queue, and never run. Nothing is inherited in a queue with ``strict`` order, where newer data must not
    overtake older tasks.

    The arrival time is never inherited.
    """
    queue = new.queue
    if old.id in state.tasks or old.queue is not queue or queue.order.name == STRICT:
        return False
    # A dependency applies only to a task whose insertion number (``seq``) is lower than the dependent's. So ``new``
    # must not take the lower number of ``old`` in these cases:
    # - ``new`` waits for another task. Its number must stay above that task's number.
    # - An older task waits for an earlier task that had the id ``new.id``. It could then appear to wait for ``new``.
    # Dependents are sorted oldest first, so checking the first one is enough.
    dependent = next(iter(state.links.dependents.get(new.id, {}).values()), new)
    return not new.shared.after and dependent.seq >= new.seq


def _passes_on_dependents(state: State, old: Task) -> bool:
    return old.id in state.links.dependents and not (old.has_ended() or old.is_cancelled())


def _pass_on_dependents(state: State, old: Task, new: Task) -> int:
    """Make the dependents of ``old`` wait for ``new`` instead.

    The direct and indirect dependents then need new insertion numbers; see the module ``renumbering``. Nothing changes
    if that work would cost more than ``MAX_COST``, or if the new dependencies would form a cycle.

    Return the cost even if nothing has changed, because finding the dependents also takes time.
    """
    direct = [
        task
        for task in state.links.dependents[old.id].values()
        if task.seq > old.seq and task is not new and _follows_replacement(task)
    ]
    moved = renumbering.with_dependents(state, direct)
    cost = renumbering.cost_of(moved)
    if cost > renumbering.MAX_COST or new in moved:
        return cost
    # First remove dependencies on tasks that have ended. Otherwise, once a dependent has its new insertion number, it
    # could appear to wait for a newer task that reuses the ended task's id.
    for task in moved:
        remove_ended_links_of(state, task)
    for task in direct:
        if old.id in (task.shared.after or ()):  # the loop above may have removed this link
            dependencies.relink(state, task, old.id, new.id)
    for task in moved:
        if task.shared.after:
            renumbering.renumber(state, task)
    return cost


def _follows_replacement(dependent: Task) -> bool:
    return after_needs_of(dependent.shared.optional) != NEEDS_RESULT


def duplicate_rows(keys: Plan) -> dict[int, TaskRow]:
    """Return the response rows for the inserts that were skipped because a task with their key exists.

    The rows identify the existing tasks but omit their data, because the client may lack the permission to read them.
    """
    rows = {}
    for position, old in keys.duplicates.items():
        fields = OptionalFields(*old.shared.optional)
        rows[position] = TaskRow(
            id=old.id, version=old.version, queue=fields.key_queue, at=0, value=b"", encoding=op.JSON, claimant="",
            claims=0, attempt=0, priority=0, err="", created=old.created, modified=old.created, serial=0,
            optional=with_fields((), key=fields.key, duplicate=True),
        )  # fmt: skip
    return rows


def with_duplicates(outcome: Modified, duplicates: dict[int, TaskRow]) -> Modified:
    """Give an outcome one row for each insert, in request order. For a duplicate insert, that is the existing task."""
    rows = list(outcome.inserted)
    for position, row in duplicates.items():  # positions ascend, as ``rows.insert`` needs
        rows.insert(position, row)
    return outcome._replace(inserted=tuple(rows))
