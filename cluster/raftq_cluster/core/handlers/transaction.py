"""The operation ``Transact``, which changes tasks and docs together, and can make tasks wait for others.

A ``Transact`` begins with the fields of a ``Modify``, and ends with ``queues``, ``resets``, ``docs`` and ``links``;
``operations.Transact`` explains them. It arrives as a plain tuple, so its fields are read by position. This module
checks everything first. Then ``modification`` changes the tasks, ``job_links`` makes them wait as ``links`` asks, and
``doc_modification`` changes the docs.

``hidden`` has the ids of the tasks that the caller's access token may not read (``authorization``). To change, delete
or depend on such a task fails as if it were missing. A task can wait for it, but the answer does not show that.

EntroQ's clients expect a task that they insert with a lease to show them as its claimant. So such a task gets a
claimant if it starts at version 0, where a claimant holds nothing. A task that reuses an id can start at a higher
version. It gets no claimant, because there it would count as claimed.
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

_WITH_LEASE: Final = frozenset({op.LEASE, dialect.HOLD_UNTIL})  # arrival modes
_SAME_DOC_TWICE: Final = Refused(
    "invalid", "a doc or a set stands in more than one part of the modification"
)


def transact(
    state: State, operation: op.Transact, hidden: AbstractSet[str] = frozenset()
) -> Outcome:
    """Apply a transaction, or refuse it."""
    modify, caller = _modify_and_caller(operation)
    refused = _refusal(state, operation, modify, caller, hidden)
    if refused is not None:
        return refused
    *_, resets, docs, links = operation
    planned = doc_modification.plan(state.docs, docs, caller, state.now_ms)
    for id_ in resets:
        state.reset_claims(state.tasks[id_])
    blocked = job_links.block_linked_tasks(modify, links, state.now_ms) if links else modify
    inserted, changed = modification.commit(state, blocked)
    if links:
        inserted, changed = job_links.add_links(state, inserted, changed, links)
    inserted = _with_claimants(inserted, modify, caller)
    for row in inserted:
        if row.claimant:  # ``commit`` inserts every task without one
            state.tasks[row.id].work = work_of(row)  # ``work`` has the claimant of a task
    doc_modification.apply_plan(state.docs, planned)
    state.touched += doc_modification.change_hash(planned)  # for the applied hash
    return _answer(inserted, changed, planned, hidden, state.now_ms)


def preview(state: State, operation: op.Transact, hidden: AbstractSet[str]) -> Outcome:
    """Return the outcome of a dry run: the steps of ``transact``, but on rows instead of the state.

    The rows can differ from the real ones in details, which ``modification.preview`` and ``job_links.preview`` name.
    """
    modify, caller = _modify_and_caller(operation)
    refused = _refusal(state, operation, modify, caller, hidden)
    if refused is not None:
        return refused
    *_, resets, docs, links = operation
    planned = doc_modification.plan(state.docs, docs, caller, state.now_ms)
    blocked = job_links.block_linked_tasks(modify, links, state.now_ms)
    inserted, changed = modification.preview(state, blocked)
    inserted, changed = job_links.preview(state, inserted, changed, links)
    inserted = _with_claimants(inserted, modify, caller)
    changed = tuple(
        [row._replace(claims=0, expired_leases=0) if row.id in resets else row for row in changed]
    )
    return _answer(inserted, changed, planned, hidden, state.now_ms)


def _modify_and_caller(operation: op.Transact) -> tuple[op.Modify, str]:
    """Return the fields that form a ``Modify``, and the first name in ``claimant``; see ``modification``."""
    modify: op.Modify = operation[:8]  # type: ignore[assignment] # the same positions
    claimant = operation[3]  # Transact.claimant
    return modify, claimant.partition(" ")[0] or ANONYMOUS


def _with_claimants(
    rows: tuple[TaskRow, ...], modify: op.Modify, caller: str
) -> tuple[TaskRow, ...]:
    """Return the inserted rows, with the caller as the claimant of those that have a lease and version 0."""
    inserts = modify[4]  # Modify.inserts
    if all(insert[2] not in _WITH_LEASE for insert in inserts):  # Insert.arrival
        return rows
    result = []
    for row, insert in zip(rows, inserts, strict=True):
        shows_claimant = insert[2] in _WITH_LEASE and row.version == 0
        result.append(row._replace(claimant=caller) if shows_claimant else row)
    return tuple(result)


def _answer(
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
    state: State, operation: op.Transact, modify: op.Modify, caller: str, hidden: AbstractSet[str]
) -> Refused | None:
    """Return the first reason to refuse a transaction, or None: it is invalid, a check fails, or a queue is full."""
    *_, queues, resets, docs, links = operation
    refused = _invalid(state, modify, resets, docs)
    refused = refused or job_links.refusal(state, modify, links, hidden)
    if refused is not None:
        return refused
    # A task counts as missing if it is hidden, or if it is not in the queue that ``queues`` gives for it.
    missing = {id_ for id_, queue in queues if _is_elsewhere(state, id_, queue)}
    missing |= hidden
    failed: list[Failed] = list(modification.failures(state, modify, missing))
    failed += doc_modification.failures(state.docs, docs, caller, state.now_ms)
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
    changed_ids = {change[0] for change in modify[5]}  # Change.id, Modify.changes
    if not changed_ids.issuperset(resets):
        return Refused("invalid", "claims are reset of a task that is not changed")
    return None


def _is_elsewhere(state: State, id_: str, queue: str) -> bool:
    task = state.tasks.get(id_)
    return task is not None and task.queue.name != queue
