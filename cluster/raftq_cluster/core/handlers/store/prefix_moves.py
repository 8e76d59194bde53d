"""Move a prefix from one shard to another, so that exactly one of them owns it at any moment.

A *prefix* is the first segment of a queue or namespace name, such as ``mail`` in ``/mail/out``.

Each step of a move is a ``MovePrefix`` operation in the log of one shard. ``shards/mover`` submits the steps, and may
safely repeat them. The parentheses give the prefix's new phase in that shard:

1. ``fence``: the source shard closes the prefix to clients (FENCED).
2. ``begin``: the target shard starts an empty copy (RECEIVING).
3. ``part``: the target loads the data, one part at a time.
4. ``seal``: the target marks its copy as complete (RECEIVED).
5. ``release``: the source gives up the prefix (RELEASED).
6. ``open``: the target starts to serve the prefix (OWNED).
7. ``drop``: the source deletes its data (DROPPING, and then GONE).

The source decides the outcome, by logging either ``release`` or ``cancel``. Both steps increase the prefix's epoch
number. After a ``cancel``, the source serves the prefix again, and the target drops its copy. If the copying starts
over, for example after the source's leader has failed, the target drops an unsealed copy. It keeps a sealed copy,
because the source may have released the prefix already.

The module ``fencing`` keeps clients away from a prefix that is not ``OWNED``. During the move, delayed tasks still
become ready on both shards. But no task may end, because that would change the task's dependents and its parent, which
may have been copied already. To keep tasks from ending, leases are extended (``PrefixTable.lease_end_ms``), and expiry
and garbage collection wait until the prefix is open again.
"""

from collections.abc import Callable, Sequence
from itertools import chain, islice
from typing import Final

from raftq.wire.names import is_topic, prefix_of, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.limits import group_rates
from raftq_cluster.core.handlers.store import queue_settings
from raftq_cluster.core.outcomes import Done, Outcome, Plan, Refused
from raftq_cluster.core.rules import TOPICS
from raftq_cluster.core.snapshots.prefix_copy import PrefixLoader, namespaces_of, queues_of
from raftq_cluster.core.snapshots.snapshot import QUEUE, SETTING, TOKEN_BUCKET, Record
from raftq_cluster.core.state import MachineError, State
from raftq_cluster.core.tables.claim_order import budgets
from raftq_cluster.core.tables.indexes.rate_tokens import is_group_key
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.store import prefixes
from raftq_cluster.core.tables.store.prefixes import PrefixRow
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import lifecycle, queue_controls

# The most tasks or docs of a moved prefix that one log entry deletes (a few milliseconds of work).
MAX_DROPPED: Final = 500
# If a step is refused with this code, the move must be cancelled.
IMPOSSIBLE: Final = "change_refused"
_DONE: Final = Done()
_OUT_OF_DATE: Final = Refused("unavailable", "the move of this prefix is in another phase")
_TOO_MANY: Final = Refused(
    IMPOSSIBLE, f"a shard can move at most {prefixes.MAX_PREFIXES} different prefixes"
)


def move_prefix(state: State, move: op.MovePrefix) -> Outcome:
    """Do one step of moving a prefix to another shard."""
    if not state.prefixes.has_room_for(move.prefix):
        return _TOO_MANY
    if move.log_format > state.rules:
        detail = f"the shard {move.target} has an older log format than {move.source}"
        return Refused(IMPOSSIBLE, f"{detail}: run 'raftq cluster upgrade' there first")
    was_closed = move.prefix in state.prefixes.closed
    outcome = _STEPS[move.step](state, state.prefixes.get(move.prefix), move)
    if (move.prefix in state.prefixes.closed) != was_closed:
        for name in queues_of(state, move.prefix):
            state.queues[name].set_closed(not was_closed)
    return outcome


# --- in the source -------------------------------------------------------------------------------


def _fence(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    if row.phase != prefixes.OWNED or row.epoch >= move.epoch:
        return _OUT_OF_DATE
    state.prefixes.put(
        PrefixRow(row.prefix, move.epoch, prefixes.FENCED, move.source, move.target, state.now_ms)
    )
    return _DONE


def _release(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    if (row.phase, row.epoch) != (prefixes.FENCED, move.epoch):
        return _OUT_OF_DATE
    state.prefixes.put(row._replace(epoch=row.epoch + 1, phase=prefixes.RELEASED, owner=row.target))
    return _DONE


def _cancel(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    if (row.phase, row.epoch) != (prefixes.FENCED, move.epoch):
        return _OUT_OF_DATE
    opened = row.opened(row.epoch + 1, row.owner, state.now_ms)
    state.prefixes.put(opened._replace(failure=move.reason))
    queue_settings.notify_all(state)
    return _DONE


# --- in the target -------------------------------------------------------------------------------


def _begin(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    """Begin to receive a prefix's data. Refuse while data from an earlier attempt is still being deleted."""
    if row.epoch > move.epoch:
        return _OUT_OF_DATE
    if row.phase == prefixes.RECEIVING:
        if _is_current(row, move):
            return _DONE
        state.prefixes.put(row._replace(phase=prefixes.DROPPING))
    if row.prefix in state.prefixes.moving:
        return _OUT_OF_DATE
    for name in (*queues_of(state, row.prefix, 1), *namespaces_of(state, row.prefix, 1)):
        return Refused(IMPOSSIBLE, f"the shard {move.target} already has data in {name}")
    receiving = PrefixRow(row.prefix, move.epoch, prefixes.RECEIVING, move.source, move.target)
    state.prefixes.put(receiving._replace(since_ms=move.since_ms, attempt=move.attempt))
    return _DONE


def _is_current(row: PrefixRow, move: op.MovePrefix) -> bool:
    return (row.phase, row.epoch, row.attempt) == (prefixes.RECEIVING, move.epoch, move.attempt)


def _part(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    """Load part ``move.number`` of the prefix's data, unless that part was loaded before."""
    if not _is_current(row, move) or move.number > row.parts:
        return _OUT_OF_DATE
    if move.log_format < TOPICS.log_format <= state.rules and _has_topic(move.records):
        detail = f"the shard {row.target} would take a queue for a topic, and finish its tasks"
        return Refused(IMPOSSIBLE, f"{detail}: first run 'raftq cluster upgrade' in {move.source}")
    if move.number == row.parts:
        tasks_before = len(state.tasks)
        try:
            PrefixLoader(state, row.prefix).take(move.records)
        except MachineError as error:
            state.prefixes.put(row._replace(phase=prefixes.DROPPING))
            return Refused(IMPOSSIBLE, f"the shard {row.target} cannot take the prefix: {error}")
        finally:
            _apply_limits(state, move.records)
        tasks = row.tasks + len(state.tasks) - tasks_before
        state.prefixes.put(row._replace(parts=row.parts + 1, tasks=tasks))
    return _DONE


def _has_topic(records: Sequence[Record]) -> bool:
    return any(record[0] == QUEUE and is_topic(work_queue_of(record[1])) for record in records)


def _apply_limits(state: State, records: Sequence[Record]) -> None:
    """Update the affected queues and groups for each setting or rate-limit bucket in the loaded records."""
    for record in records:
        if record[0] == SETTING:
            queue_settings.apply_to_queues(state, record[1])
            group_rates.mark_rate_changed(state, record[1])
        elif record[0] == TOKEN_BUCKET and is_group_key(record[1]):
            group_rates.reevaluate(state, record[1].removesuffix(budgets.SUFFIX))


def _seal(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    """Mark the received copy of the prefix as complete, if all ``move.number`` parts have arrived."""
    if not _is_current(row, move) or move.number != row.parts:
        return _OUT_OF_DATE
    state.prefixes.put(row._replace(phase=prefixes.RECEIVED))
    return _DONE


def _open(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    """Start serving the received prefix, now that the source shard has given it up."""
    if (row.phase, row.epoch) != (prefixes.RECEIVED, move.epoch):
        return _OUT_OF_DATE
    state.prefixes.put(row.opened(row.epoch + 1, row.target, state.now_ms))
    queue_settings.notify_all(state)
    return _DONE


# --- in the shard that does not own the prefix afterwards -----------------------------------------


def _drop(state: State, row: PrefixRow, move: op.MovePrefix) -> Outcome:
    """Mark this shard's copy of the prefix for deletion, which the following log entries carry out."""
    if row.epoch != move.epoch or row.prefix not in state.prefixes.away:
        return _OUT_OF_DATE
    state.prefixes.put(row._replace(phase=prefixes.DROPPING))
    return _DONE


def drop_some(state: State) -> None:
    """Delete up to ``MAX_DROPPED`` tasks or docs of a prefix that is ``DROPPING``.

    When none are left, delete its pauses, plans, settings and debts. Idempotency keys stay until they expire.
    """
    prefix = state.prefixes.dropping[0]
    if _drop_tasks(state, prefix) or _drop_docs(state, prefix):
        return
    for pause in state.pauses.of_prefix(prefix):
        queue_controls.remove_pause(state, pause)
    for plan in state.settings.plans.of_prefix(prefix):
        queue_controls.set_plan(state, Plan(plan.queue, plan.group))
    for setting in state.settings.rows():
        if prefix_of(setting.pattern) == prefix:
            state.settings.put(SettingsRow(setting.pattern), state.rules)
    state.rate_limits.drop_budgets(prefix)
    # An empty queue can still have a counter for its serials (integer task ids). Drop this prefix's counters. The other
    # shard goes on assigning serials, so these counters would be too low if the prefix moved back here.
    for name in [name for name in state.numbered_queues.kept if prefix_of(name) == prefix]:
        state.numbered_queues.fold_queue(name)
    state.prefixes.put(state.prefixes.get(prefix)._replace(phase=prefixes.GONE))


def _drop_tasks(state: State, prefix: str) -> bool:
    """Delete up to ``MAX_DROPPED`` tasks of a prefix, and return whether there were any.

    A task's dependents are deleted before the task itself, because its deletion would otherwise unblock them.
    """
    queues = [state.queues[name] for name in queues_of(state, prefix, MAX_DROPPED)]
    stack: list[Task] = []
    for queue in queues:
        stack += islice(chain(queue.waiting, queue.ready), MAX_DROPPED - len(stack))
    remaining = MAX_DROPPED
    while stack and remaining:
        task = stack[-1]
        last = next(reversed(state.links.dependents.get(task.id, {}).values()), task)
        if last.seq > task.seq and prefix_of(last.queue.name) == prefix:
            stack.append(last)
        elif stack.pop().id in state.tasks:
            lifecycle.evict(state, task)
            remaining -= 1
    return bool(queues)


def _drop_docs(state: State, prefix: str) -> bool:
    """Delete up to ``MAX_DROPPED`` docs and doc sets under ``prefix``. Return whether anything was deleted."""
    remaining = MAX_DROPPED
    while remaining > 0 and (names := namespaces_of(state, prefix, 1)):
        remaining -= state.docs.evict(names[0], remaining)
    queue_controls.update_redeclared(state)
    return remaining < MAX_DROPPED


_STEPS: Final[dict[str, Callable[[State, PrefixRow, op.MovePrefix], Outcome]]] = {
    "fence": _fence,
    "release": _release,
    "cancel": _cancel,
    "begin": _begin,
    "part": _part,
    "seal": _seal,
    "open": _open,
    "drop": _drop,
}
