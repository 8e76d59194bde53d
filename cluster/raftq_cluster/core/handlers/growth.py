"""Calculate by how many bytes a modification would make the stored data larger.

A full store accepts only modifications without growth. So a worker can still finish a task and insert a smaller one for
the next step. The state machine decides, because only it knows how large the existing tasks are.
"""

from itertools import starmap
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import headers_of
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.docs import DOC_BYTES
from raftq_cluster.core.tables.job_links import LINK_BYTES

# The memory of a task without its value and error text (scripts/bench, core). If it were not counted, a full store
# would accept any number of empty tasks.
TASK_BYTES: Final = 400
# Growth of a changed value that is not counted, so that a counter in it can go from 9 to 10 in a full store.
# Each change gets this again, so only the limit on the size of a value bounds the growth from repeated changes.
CHANGE_BYTES_FREE: Final = 400


def growth_bytes(state: State, operation: Any) -> int:
    """Return by how many bytes a ``Modify`` or ``Transact`` would grow the stored data; negative if it would shrink.

    The error texts of changed tasks do not count, so that a failed task can be dead-lettered in a full store.
    """
    inserts, changes, deletes = operation[4:7]  # the same positions in both operations
    tasks = state.tasks
    growth = 0
    for insert in starmap(op.Insert, inserts):
        growth += TASK_BYTES + len(insert.value) + len(insert.err)
        growth += len(headers_of(insert.optional))
    for change in starmap(op.Change, changes):
        task = tasks.get(change.id)
        if task is not None and change.value is not None:
            growth += _value_growth(len(task.value), len(change.value))
    for id_, _ in deletes:
        task = tasks.get(id_)
        if task is not None:
            growth -= TASK_BYTES + len(task.value) + len(task.traits.err)
            growth -= len(headers_of(task.traits.optional))
    if operation[0] == op.TRANSACT:
        transact = op.Transact(*operation)
        growth += sum([LINK_BYTES * len(ids) for _, ids in transact.links])
        growth += _docs_growth(state, transact.docs)
    return growth


def _docs_growth(state: State, parts: op.DocParts) -> int:
    inserts, changes, deletes, _, _ = parts
    growth = 0
    for insert in starmap(op.DocInsert, inserts):
        growth += DOC_BYTES + len(insert.value) + len(insert.id) + len(insert.secondary_key)
    for change in starmap(op.DocChange, changes):
        doc = state.docs.find(change.namespace, change.id)
        if doc is not None and change.value is not None:
            growth += _value_growth(len(doc.value), len(change.value))
    for target in starmap(op.DocTarget, deletes):
        doc = state.docs.find(target.namespace, target.id)
        if doc is not None:
            growth -= doc.size_bytes()
    return growth


def _value_growth(before: int, after: int) -> int:
    growth = after - before
    return growth if growth < 0 else max(0, growth - CHANGE_BYTES_FREE)
