"""Garbage-collect the queues and namespaces whose names contain an expiry time, ``gc=TIME``, as in EntroQ 1.12.

Once the log time has reached the time in a name, the contents can be deleted. The leader finds them with the query
:class:`Collectable`, and deletes them in batches with the operations :class:`Collect` and :class:`CollectDocs`. The
following are not deleted:

- tasks that are not ready
- the tasks of a queue that is paused, or is moving to another shard
- docs that a client holds
"""

from collections.abc import Collection
from heapq import nsmallest
from itertools import chain
from typing import Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.doc_modification import hash_of_set_change
from raftq_cluster.core.outcomes import Collected
from raftq_cluster.core.queries import Collectable, Collectables
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.docs import Lock
from raftq_cluster.core.tables.indexes.gc_index import rotating_slice
from raftq_cluster.core.transitions import lifecycle, queue_controls

_NOTHING: Final = Collected(0)


def collect(state: State, operation: op.Collect) -> Collected:
    """Delete up to ``limit`` ready tasks of a queue, if the time after ``gc=`` in the queue's name has passed."""
    queue = state.queues.get(operation.queue)
    if queue is None or not _is_due(queue.deletable_from_ms, state.now_ms):
        return _NOTHING
    count = min(operation.limit, queue.collectable_count())
    for _ in range(count):
        lifecycle.collect_ready_task(state, queue)
    return Collected(count)


def collect_docs(state: State, operation: op.CollectDocs) -> Collected:
    """Delete docs of a set, if no client holds the set and the namespace's gc time has come."""
    now_ms = state.now_ms
    doc_set = state.docs.set_of(operation.namespace, operation.key)
    if doc_set is None or not _is_due(doc_set.namespace.deletable_from_ms, now_ms):
        return _NOTHING
    existing = [id_ for id_ in dict.fromkeys(operation.ids) if id_ in doc_set.docs]
    if not existing or doc_set.lock.is_held(now_ms):
        return _NOTHING
    for id_ in existing:
        state.docs.delete_doc(doc_set, id_)
    queue_controls.update_redeclared(state)
    version = doc_set.lock.version + 1
    state.docs.put_lock(
        operation.namespace, operation.key, Lock(version, claimant="", at=now_ms, modified=now_ms)
    )
    state.touched.append(hash_of_set_change(operation.namespace, operation.key, version))
    return Collected(len(existing))


def collectable(state: State, query: Collectable, now_ms: int) -> Collectables:
    """Return the tasks and docs that garbage collection can delete now.

    If there are very many queues, namespaces or doc sets, only a slice is examined. ``query_number`` selects the slice.
    """
    now_ms = max(state.now_ms, now_ms)
    queues = _collectable_queues(state, now_ms, query.query_number, query.limit)
    remaining = query.limit - sum([count for _, count in queues])
    sets = _collectable_sets(state, now_ms, query.query_number, remaining)
    malformed = state.gc_index.malformed + state.docs.gc_index.malformed
    return Collectables(tuple(queues), tuple(sets), malformed)


def _collectable_queues(
    state: State, now_ms: int, query_number: int, limit: int
) -> list[tuple[str, int]]:
    """Return how many tasks to delete from each queue, as ``(queue, count)``. The total is at most ``limit``."""
    queues = []
    names, _ = state.gc_index.due(now_ms, query_number)
    for name in names:
        count = min(state.queues[name].collectable_count(), limit)
        if count:
            queues.append((name, count))
            limit -= count
            if not limit:
                break
    return queues


def _collectable_sets(
    state: State, now_ms: int, query_number: int, limit: int
) -> list[tuple[str, str, tuple[str, ...]]]:
    """Return up to ``limit`` docs to delete, as one ``(namespace, key, doc ids)`` for each doc set."""
    sets = []
    names, passes = state.docs.gc_index.due(now_ms, query_number)
    namespaces = [state.docs.sets_of(name) for name in names]
    set_count = sum(map(len, namespaces))
    # To limit its cost, each query examines only some namespaces, and only a slice of their doc sets. Successive
    # queries cycle through the namespaces, and ``passes`` counts the completed cycles. Each new cycle moves on to the
    # next slice of doc sets.
    for doc_set in rotating_slice(chain.from_iterable(namespaces), set_count, passes):
        if not limit:
            break
        if doc_set.docs and not doc_set.lock.is_held(now_ms):
            ids = _smallest_ids(doc_set.docs, limit)
            sets.append((doc_set.namespace.name, doc_set.key, ids))
            limit -= len(ids)
    return sets


def _is_due(from_ms: int | None, now_ms: int) -> bool:
    return from_ms is not None and from_ms <= now_ms


def _smallest_ids(ids: Collection[str], count: int) -> tuple[str, ...]:
    """Return all ids, or the ``count`` smallest if there are more."""
    return tuple(ids) if len(ids) <= count else tuple(nsmallest(count, ids))
