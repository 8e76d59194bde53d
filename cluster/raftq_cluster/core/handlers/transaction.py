"""The operation ``Transact``, which changes tasks and docs together, and can make tasks wait for others.

A ``Transact`` begins with the fields of a ``Modify``, and ends with ``queues``, ``resets``, ``docs`` and ``links``;
``operations.Transact`` explains them. This module checks all parts first. Then ``modification`` changes the tasks,
``job_links`` adds the links, and ``doc_modification`` changes the docs.
"""

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import doc_modification, job_links, modification, queue_limits
from raftq_cluster.core.operations import ANONYMOUS
from raftq_cluster.core.outcomes import Failed, Outcome, Refused, TaskRow, Transacted
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task_fields import work_of

# Arrival modes with which a new task shows the inserting client as its claimant; see ``dialect_operations``.
_SHOWS_CLAIMANT: Final = frozenset({op.LEASE, dialect.HOLD_UNTIL})
_SAME_DOC_TWICE: Final = Refused(
    "invalid", "a doc or a set stands in more than one part of the modification"
)


def transact(
    state: State, operation: op.Transact, hidden: AbstractSet[str] = frozenset()
) -> Outcome:
    """Apply a transaction, or refuse it. Tasks with ``hidden`` ids count as missing, but can be waited for."""
    refused = _refusal(state, operation, hidden)
    if refused is not None:
        return refused
    *_, resets, docs, links = operation
    planned = doc_modification.plan(state.docs, docs, _holder(operation), state.now_ms)
    for id_ in resets:
        state.reset_claims(state.tasks[id_])
    modify = _task_parts(operation)
    if links:
        inserted, changed = modification.commit(
            state, job_links.block_linked_tasks(modify, links, state.now_ms)
        )
        inserted, changed = job_links.add_links(state, inserted, changed, links)
        if hidden:
            inserted = job_links.without_hidden_links(inserted, hidden, state.now_ms)
            changed = job_links.without_hidden_links(changed, hidden, state.now_ms)
    else:
        inserted, changed = modification.commit(state, modify)
    inserted = _with_claimants(inserted, operation)
    for row in inserted:
        if row.claimant:  # store the claimant that ``_with_claimants`` has put into the row
            state.tasks[row.id].work = work_of(row)
    doc_modification.apply_plan(state.docs, planned)
    state.touched += doc_modification.change_hash(planned)
    return Transacted(inserted, changed, *planned.rows())


def preview(state: State, operation: op.Transact, hidden: AbstractSet[str]) -> Outcome:
    """Return what ``transact`` would return, without changing anything; ``job_links.preview`` has an exception."""
    refused = _refusal(state, operation, hidden)
    if refused is not None:
        return refused
    *_, resets, docs, links = operation
    planned = doc_modification.plan(state.docs, docs, _holder(operation), state.now_ms)
    modify = job_links.block_linked_tasks(_task_parts(operation), links, state.now_ms)
    inserted, changed = modification.preview(state, modify)
    inserted, changed = job_links.preview(state, inserted, changed, links)
    if hidden:
        inserted = job_links.without_hidden_links(inserted, hidden, state.now_ms)
        changed = job_links.without_hidden_links(changed, hidden, state.now_ms)
    inserted = _with_claimants(inserted, operation)
    changed = tuple(
        [row._replace(claims=0, expired_leases=0) if row.id in resets else row for row in changed]
    )
    return Transacted(inserted, changed, *planned.rows())


def _holder(operation: op.Transact) -> str:
    """Return the HOLDER of the claimant, which may have the form "HOLDER BY"; see ``operations.Modify``."""
    claimant = operation[3]  # Transact.claimant
    return claimant.partition(" ")[0] or ANONYMOUS


def _with_claimants(rows: tuple[TaskRow, ...], operation: op.Transact) -> tuple[TaskRow, ...]:
    """Return the inserted rows, with the caller as claimant where the insert's arrival mode asks for that.

    Tasks that start above version 0 get no claimant, because above version 0 a claimant would hold the task.
    """
    claimant, inserts = _holder(operation), operation[4]  # Transact.inserts
    if all(insert[2] not in _SHOWS_CLAIMANT for insert in inserts):  # Insert.arrival
        return rows
    result = []
    for row, insert in zip(rows, inserts, strict=True):
        shows_claimant = insert[2] in _SHOWS_CLAIMANT and not row.version
        result.append(row._replace(claimant=claimant) if shows_claimant else row)
    return tuple(result)


def _task_parts(operation: op.Transact) -> op.Modify:
    """Return the task parts of a transaction as a ``Modify``."""
    modify: op.Modify = operation[:8]  # type: ignore[assignment] # the same positions
    return modify


def _refusal(state: State, operation: op.Transact, hidden: AbstractSet[str]) -> Refused | None:
    """Return the first reason to refuse a transaction, or None: it is invalid, parts fail, or a queue is full."""
    *_, queues, resets, docs, links = operation
    modify = _task_parts(operation)
    refused = _invalid(state, modify, resets, docs) or job_links.refusal(
        state, modify, links, hidden
    )
    if refused is not None:
        return refused
    # A task counts as missing if it is hidden, or if it is not in the queue that ``queues`` gives for it.
    missing = {id_ for id_, queue in queues if _is_elsewhere(state, id_, queue)}
    missing |= hidden
    failed: list[Failed] = list(modification.failures(state, modify, missing))
    failed += doc_modification.failures(state.docs, docs, _holder(operation), state.now_ms)
    if failed:
        part_count = modification.count_parts(modify) + sum(map(len, docs))
        return modification.dependency_refusal(failed, part_count)
    return queue_limits.tasks_max_refusal(state, modify)


def _invalid(
    state: State, modify: op.Modify, resets: Sequence[str], docs: op.DocParts
) -> Refused | None:
    """Return a refusal if an id is repeated or reserved, or if ``resets`` names a task that is not changed."""
    refused = modification.id_refusal(state, modify)
    if refused is not None:
        return refused
    if not doc_modification.are_distinct(docs):
        return _SAME_DOC_TWICE
    _, _, _, _, _, changes, _, _ = modify
    changed_ids = {change[0] for change in changes}
    if not changed_ids.issuperset(resets):
        return Refused("invalid", "claims are reset of a task that is not changed")
    return None


def _is_elsewhere(state: State, id_: str, queue: str) -> bool:
    task = state.tasks.get(id_)
    return task is not None and task.queue.name != queue
