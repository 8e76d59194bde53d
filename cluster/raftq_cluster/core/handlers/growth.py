"""Calculate by how many bytes a modification would make the stored data larger: in total, and for each prefix.

A full store accepts only modifications without growth. So a worker can still finish a task and insert a smaller one for
the next step. The state machine decides, because only it knows how large the existing tasks are.
"""

from collections.abc import Iterator
from itertools import starmap
from typing import Any, Final, NamedTuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import optional_bytes
from raftq_cluster.core.handlers import task_logs
from raftq_cluster.core.patterns import prefix_of
from raftq_cluster.core.permissions import CHANGE, DELETE, INSERT, Grants, allows
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.docs import DOC_BYTES, Doc
from raftq_cluster.core.tables.job_links import LINK_BYTES
from raftq_cluster.core.tables.queue import Task
from raftq_cluster.core.tables.settings import MAX_PATTERNS, SettingsRow
from raftq_cluster.core.tables.usage import Amount, Growth, Usage

# The memory of a task without its value and error text (scripts/bench, core). If it were not counted, a full store
# would accept any number of empty tasks.
TASK_BYTES: Final = 400
# Growth of a changed value that is not counted, so that a counter in it can go from 9 to 10 in a full store.
# Each change gets this again, so only the limit on the size of a value bounds the growth from repeated changes.
CHANGE_BYTES_FREE: Final = 400


class _Part(NamedTuple):
    """What one part of a modification adds to a queue or namespace. The name is "" if its task does not exist."""

    name: str
    tasks: int
    size_bytes: int
    exempt_bytes: int = 0  # the part of ``size_bytes`` that a full store ignores


def growth_bytes(state: State, operation: Any) -> int:
    """Return by how many bytes a modification would grow the stored data; negative if it would shrink.

    The error texts of changed tasks do not count, so that a failed task can be dead-lettered in a full store.
    """
    return sum(
        [
            part.size_bytes - part.exempt_bytes
            for part in _parts(state, operation, is_prediction=False)
        ]
    )


def growth_by_prefix(state: State, operation: Any) -> list[Growth]:
    """Return how any operation would make prefixes grow. Amounts that would shrink are given as 0.

    The operation may be applied after others that are in flight. So it gets no credit for replacing or deleting what
    has another version than it names: otherwise many requests could each be credited with the same bytes. And a task
    that does not exist yet counts for each prefix in which the token may change it.
    """
    if operation[0] in (op.CONFIGURE, op.CHANGE_SETTINGS):
        # Position 3 is ChangeSettings.settings.
        return _settings_growth(
            state, SettingsRow.of(operation if operation[0] == op.CONFIGURE else operation[3])
        )
    if operation[0] != op.MODIFY:
        return []
    grants = op.header_of(operation).grants
    sums: dict[str, tuple[int, int]] = {}
    for name, tasks, size_bytes, _ in _parts(state, operation, is_prediction=True):
        for prefix in _charged_prefixes(name, grants):
            earlier_tasks, earlier_bytes = sums.get(prefix, (0, 0))
            sums[prefix] = earlier_tasks + tasks, earlier_bytes + size_bytes
    return [
        Growth(prefix, _stored(state, prefix), Amount(max(0, tasks), max(0, size_bytes)))
        for prefix, (tasks, size_bytes) in sums.items()
        if tasks > 0 or size_bytes > 0
    ]


def _charged_prefixes(name: str, grants: Grants | None) -> list[str]:
    """Return the prefixes for which a part counts. ``grants`` is None if the state machine checks no permissions."""
    if grants is None:
        return [prefix_of(name)]
    if not name:
        patterns = [pattern for pattern, permissions in grants if permissions & CHANGE]
        return sorted({prefix_of(pattern.removesuffix("*")) for pattern in patterns})
    # A part that the token may not write would fail. It must neither use nor reveal another team's quota.
    return [prefix_of(name)] if allows(grants, INSERT | CHANGE | DELETE, name) else []


def _stored(state: State, prefix: str) -> Amount:
    usage = state.usage_by_prefix.get(prefix) or Usage()
    doc_bytes = state.docs.bytes_by_prefix.get(prefix, 0)
    return Amount(usage.tasks, usage.tasks * TASK_BYTES + usage.size_bytes + doc_bytes)


def _settings_growth(state: State, row: SettingsRow) -> list[Growth]:
    unset, prefix = SettingsRow(row.pattern), prefix_of(row.pattern)
    if row == unset or state.settings.get(row.pattern) != unset:
        return []
    rows = state.settings.rows()
    stored = Amount(0, 0, sum([prefix_of(other.pattern) == prefix for other in rows]))
    return [Growth(prefix, stored, Amount(0, 0, 1), MAX_PATTERNS - len(rows))]


def _parts(state: State, operation: Any, *, is_prediction: bool) -> Iterator[_Part]:
    inserts, changes, deletes = operation[3:6]
    for insert in starmap(op.Insert, inserts):
        size_bytes = len(insert.value) + len(insert.err) + optional_bytes(insert.optional)
        yield _Part(insert.queue, 1, TASK_BYTES + size_bytes)
    for change in starmap(op.Change, changes):
        task = state.tasks.get(change.id)
        if is_prediction and (task is None or task.version != change.version):
            yield _change_without_credit(state, task, change)
        else:
            yield from _change_parts(state, task, change)
    for id_, version, _ in deletes:
        task = state.tasks.get(id_)
        if task is not None and not (is_prediction and task.version != version):
            yield _Part(task.queue.name, -1, -_size_bytes(state, task))
    for position, ids in op.links_of(operation):
        yield _Part(_linked_queue(state, operation, position), 0, LINK_BYTES * len(ids))
    if operation[-1]:
        yield from _log_parts(state, op.Modify(*operation), is_prediction=is_prediction)
        yield from _doc_parts(state, op.docs_of(operation), is_prediction=is_prediction)


def _size_bytes(state: State, task: Task) -> int:
    traits = task.traits
    own_bytes = len(task.value) + len(traits.err) + optional_bytes(traits.optional)
    return TASK_BYTES + own_bytes + state.logs_of(task.id).size_bytes


def _log_parts(state: State, modify: op.Modify, *, is_prediction: bool) -> Iterator[_Part]:
    """Charge appends and trims to the queue in which their task will be. Those of a deleted task have no effect."""
    queues = {insert[1]: insert[0] for insert in modify.inserts}
    queues |= {change[0]: change[2] for change in modify.changes if change[2] is not None}
    deleted = {delete[0] for delete in modify.deletes}
    for id_, size_bytes in task_logs.growth_by_task(state, modify, with_trims=not is_prediction):
        task = state.tasks.get(id_)
        if id_ not in deleted:
            yield _Part(queues.get(id_, "" if task is None else task.queue.name), 0, size_bytes)


def _linked_queue(state: State, modify: op.Modify, position: int) -> str:
    """Return the queue of the insert or change at a position in ``op.links_of``."""
    inserts, changes = op.inserts_and_changes(modify)
    if position < len(inserts):
        return inserts[position][0]
    position -= len(inserts)
    task = state.tasks.get(changes[position][0]) if position < len(changes) else None
    return "" if task is None else task.queue.name


def _change_parts(state: State, task: Task | None, change: op.Change) -> Iterator[_Part]:
    if task is None:  # the modification will fail
        size_bytes = len(change.value or b"") + len(change.err or "")
        yield _Part("", 0, size_bytes, size_bytes)
        return
    name = task.queue.name if change.queue is None else change.queue
    yield _Part(task.queue.name, -1, -_size_bytes(state, task))
    yield _Part(name, 1, _size_bytes(state, task))
    if change.value is not None:
        yield _value_part(name, len(task.value), len(change.value))
    if change.err is not None:
        err_bytes = len(change.err) - len(task.traits.err)
        yield _Part(name, 0, err_bytes, err_bytes)


def _change_without_credit(state: State, task: Task | None, change: op.Change) -> _Part:
    size_bytes = len(change.value or b"") + len(change.err or "")
    if task is None:  # a node's state may lack a task whose insert is in flight
        if change.queue is None:
            return _Part("", 0, size_bytes)
        return _Part(change.queue, 1, TASK_BYTES + size_bytes)
    name = task.queue.name if change.queue is None else change.queue
    if prefix_of(name) == prefix_of(task.queue.name):
        return _Part(name, 0, size_bytes)
    return _Part(name, 1, size_bytes + _size_bytes(state, task))


def _doc_at(state: State, namespace: str, id_: str, version: int | None) -> Doc | None:
    """Return a doc, unless its set has another version than the given one."""
    doc = state.docs.find(namespace, id_)
    doc_set = None if doc is None else state.docs.set_of(namespace, doc.key)
    return doc if doc_set is not None and version in (None, doc_set.lock.version) else None


def _doc_parts(state: State, parts: op.DocParts, *, is_prediction: bool) -> Iterator[_Part]:
    inserts, changes, deletes, _, _ = parts
    for insert in starmap(op.DocInsert, inserts):
        size_bytes = DOC_BYTES + len(insert.value) + len(insert.id) + len(insert.secondary_key)
        yield _Part(insert.namespace, 0, size_bytes)
    for change in starmap(op.DocChange, changes):
        if change.value is not None:
            version, size_bytes = change.version if is_prediction else None, len(change.value)
            doc = _doc_at(state, change.namespace, change.id, version)
            if doc is None:
                yield _Part(change.namespace, 0, size_bytes, size_bytes)
            else:
                yield _value_part(change.namespace, len(doc.value), size_bytes)
    for target in starmap(op.DocTarget, deletes):
        doc = _doc_at(state, target.namespace, target.id, target.version if is_prediction else None)
        if doc is not None:
            yield _Part(target.namespace, 0, -doc.size_bytes())


def _value_part(name: str, before: int, after: int) -> _Part:
    return _Part(name, 0, after - before, min(max(0, after - before), CHANGE_BYTES_FREE))
