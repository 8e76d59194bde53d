"""The operation ``Transact``, which changes tasks and docs together, and can make tasks wait for others.

A ``Transact`` has the fields of a ``Modify``, and seven more:

    queues    pairs of a task's id and a queue; the task counts as missing if it is in another queue
    resets    the ids of changed tasks whose counts of claims and of expired leases start again at 0
    docs      the parts that concern docs, for ``doc_modification``
    links     which inserted or changed tasks wait for which others, for ``job_links``
    results   what the tasks have returned, for the job history; the state does not keep them
    key_rules what inserts do if their key is in use, for ``task_keys``
    cancels   which changed tasks are cancelled, and why; see ``cancellation``

Everything is checked before anything changes, so a transaction is applied as a whole or not at all.

``hidden`` has the ids of the tasks that the caller's access token may not read (``authorization``). Changing, deleting
or depending on such a task fails as if it were missing. A task can wait for it, but the response does not show that.
"""

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import (
    cancellation,
    doc_modification,
    job_links,
    modification,
    queue_limits,
    task_keys,
)
from raftq_cluster.core.operations import ANONYMOUS
from raftq_cluster.core.outcomes import Failed, Outcome, Refused, TaskRow, Transacted
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task_fields import work_of

_new: Final = tuple.__new__  # twice as fast as calling a named tuple's class
_WITH_LEASE: Final = frozenset({op.LEASE, dialect.HOLD_UNTIL})  # arrival modes
_SAME_DOC_TWICE: Final = Refused(
    "invalid", "a doc or a set appears in more than one part of the modification"
)


def transact(
    state: State, operation: op.Transact, hidden: AbstractSet[str] = frozenset()
) -> Outcome:
    """Apply a transaction, or refuse it."""
    requested, _, caller = _unpack(operation)
    keys = task_keys.plan(state, requested)
    refused = _refusal(state, requested, keys, hidden)
    if refused is not None:
        return refused
    operation, modify, _ = _unpack(task_keys.without_duplicates(state, requested, keys))
    duplicates = task_keys.duplicate_rows(keys)
    planned = doc_modification.plan(state.docs, operation.docs, caller, state.now_ms)
    for id_ in operation.resets:
        state.reset_claims(state.tasks[id_])
    codes = {change[0]: change[11] for change in operation.changes}  # Change.reason_code
    for id_, reason in operation.cancels:
        if not state.tasks[id_].has_ended():
            state.set_fields(
                state.tasks[id_], cancelled=reason, reason_code=codes[id_] or "cancelled"
            )
    task_keys.release_keys(state, keys)
    first_mark = len(state.history.marks)
    if links := operation.links:
        blocking_modify = job_links.block_linked_tasks(modify, links, state.now_ms)
        inserted, changed = modification.commit(state, blocking_modify)
        inserted, changed = job_links.add_links(state, inserted, changed, links)
    else:
        inserted, changed = modification.commit(state, modify)
    state.history.attach_results(first_mark, operation.results)
    inserted = _with_shown_claimants(inserted, operation.inserts, caller)
    for row in inserted:
        if row.claimant:
            _store_claimant(state, row)
    task_keys.retire(state, requested, keys)
    inserted = task_keys.with_duplicates(inserted, duplicates)
    doc_modification.apply_plan(state.docs, planned)
    state.touched += doc_modification.change_hash(planned)  # for the applied hash
    return _outcome(inserted, changed, planned, hidden, state.now_ms)


def preview(state: State, operation: op.Transact, hidden: AbstractSet[str]) -> Outcome:
    """Return the outcome of a dry run: the steps of ``transact``, but on rows instead of the state.

    The rows can differ from the real ones in details, which ``modification.preview`` and ``job_links.preview`` name.
    They do not show that a task is cancelled.
    """
    requested, _, caller = _unpack(operation)
    keys = task_keys.plan(state, requested)
    refused = _refusal(state, requested, keys, hidden)
    if refused is not None:
        return refused
    operation, modify, _ = _unpack(task_keys.without_duplicates(state, requested, keys))
    planned = doc_modification.plan(state.docs, operation.docs, caller, state.now_ms)
    if links := operation.links:
        blocking_modify = job_links.block_linked_tasks(modify, links, state.now_ms)
        inserted, changed = modification.preview(state, blocking_modify)
        inserted, changed = job_links.preview(state, inserted, changed, links)
    else:
        inserted, changed = modification.preview(state, modify)
    inserted = _with_shown_claimants(inserted, operation.inserts, caller)
    inserted = task_keys.with_duplicates(inserted, task_keys.duplicate_rows(keys))
    resets = operation.resets
    changed = tuple(
        [row._replace(claims=0, expired_leases=0) if row.id in resets else row for row in changed]
    )
    return _outcome(inserted, changed, planned, hidden, state.now_ms)


def _unpack(operation: op.Transact) -> tuple[op.Transact, op.Modify, str]:
    """Return the operation as a named tuple, the ``Modify`` within it, and the caller.

    An operation from the log is a plain tuple, and so are its inserts and changes. Its ``claimant`` can have two names:
    with "worker-1 alice", Alice acts for the caller worker-1.
    """
    named: op.Transact = _new(op.Transact, operation)
    modify: op.Modify = operation[:8]  # type: ignore[assignment] # both begin with the same fields
    return named, modify, named.claimant.partition(" ")[0] or ANONYMOUS


def _with_shown_claimants(
    rows: tuple[TaskRow, ...], inserts: Sequence[op.Insert], caller: str
) -> tuple[TaskRow, ...]:
    """Return the inserted rows, with the caller as the claimant of those that were inserted with a lease.

    EntroQ's clients expect to see that name. It must not lock out other clients, and it does not, because a task is
    held only if it has a claimant and a version above 0. New tasks have version 0, unless they reuse an id. Those with
    a higher version would be held, so they get no claimant.
    """
    if all(insert[2] not in _WITH_LEASE for insert in inserts):  # Insert.arrival
        return rows
    result = []
    for row, insert in zip(rows, inserts, strict=True):
        shows_claimant = insert[2] in _WITH_LEASE and row.version == 0
        result.append(row._replace(claimant=caller) if shows_claimant else row)
    return tuple(result)


def _store_claimant(state: State, row: TaskRow) -> None:
    """Copy the claimant of a row to its new task, which ``modification`` has inserted without one.

    ``Task.work`` is replaced as a whole, because all new tasks share one. Its other fields are equal in row and task.
    """
    task = state.tasks[row.id]
    state.uncount_contents(task)
    task.work = work_of(row)
    state.count_contents(task)


def _outcome(
    inserted: tuple[TaskRow, ...],
    changed: tuple[TaskRow, ...],
    planned: doc_modification.Plan,
    hidden: AbstractSet[str],
    now_ms: int,
) -> Transacted:
    if hidden:
        inserted = job_links.without_hidden_links(inserted, hidden, now_ms)
        changed = job_links.without_hidden_links(changed, hidden, now_ms)
    return Transacted(inserted, changed, *planned.rows())


def _refusal(
    state: State, operation: op.Transact, keys: task_keys.Plan, hidden: AbstractSet[str]
) -> Refused | None:
    """Return the first reason to refuse a transaction, or None: it is invalid, a check fails, or a queue is full."""
    _, modify, caller = _unpack(operation)
    refused = _invalid(operation, modify)
    refused = refused or job_links.refusal(state, modify, operation.links)
    if refused is not None:
        return refused
    missing = {id_ for id_, queue in operation.queues if _is_elsewhere(state, id_, queue)}
    missing |= hidden
    failed: list[Failed] = list(
        modification.failures(state, modify, missing, keys.decided(operation))
    )
    failed += doc_modification.failures(state.docs, operation.docs, caller, state.now_ms)
    if failed:
        part_count = modification.count_parts(modify) + sum(map(len, operation.docs))
        return modification.dependency_refusal(failed, part_count)
    refused = task_keys.refusal(state, operation, keys)
    refused = refused or cancellation.revival_refusal(state, operation.changes)
    if refused is not None or not state.settings.has_max_tasks:
        return refused
    # Duplicates need no capacity, and replaced tasks free theirs.
    applied = task_keys.without_duplicates(state, operation, keys)
    deletes = [*applied.deletes, *[op.Target(old.id, 0) for old in task_keys.deleted_by(keys)]]
    return queue_limits.max_tasks_refusal(state, _unpack(applied._replace(deletes=deletes))[1])


def _invalid(operation: op.Transact, modify: op.Modify) -> Refused | None:
    """Return a refusal if an id is repeated or reserved, or if ``resets`` or ``cancels`` is wrong."""
    refused = modification.id_refusal(modify)
    if refused is not None:
        return refused
    if not doc_modification.are_distinct(operation.docs):
        return _SAME_DOC_TWICE
    changed_ids = {change[0] for change in operation.changes}  # Change.id
    if not changed_ids.issuperset(operation.resets):
        return Refused("invalid", "claims are reset of a task that is not changed")
    if not all(id_ in changed_ids and reason for id_, reason in operation.cancels):
        return Refused("invalid", "a task is cancelled without a change, or without a reason")
    return None


def _is_elsewhere(state: State, id_: str, queue: str) -> bool:
    task = state.tasks.get(id_)
    return task is not None and task.queue.name != queue
