"""The operation ``Transact``, which changes tasks and docs together.

:mod:`raftq_cluster.core.handlers.modification` changes the tasks, :mod:`raftq_cluster.core.handlers.doc_modification`
the docs.
"""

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
    """Apply a transaction, or refuse it. The caller may not see the tasks with ``hidden`` ids."""
    refused = _refusal(state, operation, hidden)
    if refused is not None:
        return refused
    resets, docs, links = operation[9], operation[10], operation[11]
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
        if row.claimant:
            state.tasks[row.id].work = work_of(row)
    doc_modification.apply_plan(state.docs, planned)
    state.touched += doc_modification.change_hash(planned)
    return Transacted(inserted, changed, *planned.rows())


def preview(state: State, operation: op.Transact, hidden: AbstractSet[str]) -> Outcome:
    """Return what ``transact`` would return, without changing anything."""
    refused = _refusal(state, operation, hidden)
    if refused is not None:
        return refused
    resets, docs, links = operation[9], operation[10], operation[11]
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
    """Return the HOLDER of the claimant, which may have the form "HOLDER BY"."""
    return operation[3].partition(" ")[0] or ANONYMOUS


def _with_claimants(rows: tuple[TaskRow, ...], operation: op.Transact) -> tuple[TaskRow, ...]:
    """Return the inserted rows, with the caller as claimant where the insert's arrival mode asks for that.

    Tasks that start above version 0 get no claimant, because above version 0 a claimant would hold the task.
    """
    claimant, inserts = _holder(operation), operation[4]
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
    """Return a refusal if any part of a transaction is invalid or fails its check, or None."""
    modify, queues, resets, docs = _task_parts(operation), operation[8], operation[9], operation[10]
    refused = modification.id_refusal(state, modify)
    if refused is not None:
        return refused
    if not doc_modification.are_distinct(docs):
        return _SAME_DOC_TWICE
    changed = {change[0] for change in modify[5]}
    if any(id_ not in changed for id_ in resets):
        return Refused("invalid", "claims are reset of a task that is not changed")
    forbidden_ids = hidden if state.rules < 2 else frozenset[str]()
    links = operation[11]
    bad_links = job_links.refusal(state, modify, links, forbidden_ids)
    if bad_links is not None:
        return bad_links
    elsewhere = {id_ for id_, queue in queues if _is_elsewhere(state, id_, queue)}
    elsewhere |= hidden
    failed: list[Failed] = list(modification.failures(state, modify, elsewhere))
    failed += doc_modification.failures(state.docs, docs, _holder(operation), state.now_ms)
    if not failed:
        return queue_limits.tasks_max_refusal(state, modify)
    part_count = modification.count_parts(modify) + sum(map(len, docs))
    return modification.dependency_refusal(failed, part_count)


def _is_elsewhere(state: State, id_: str, queue: str) -> bool:
    task = state.tasks.get(id_)
    return task is not None and task.queue.name != queue
