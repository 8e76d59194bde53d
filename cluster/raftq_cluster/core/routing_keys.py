"""Find what decides an operation's shard: the queues, namespaces and tasks that the operation names.

Here, each of them is a ``Part`` of the operation. For example, a modification that deletes the task ``t1`` and inserts
``t2`` into ``/mail`` has the parts ``Part("", "t1")`` and ``Part("/mail", "t2", is_insert=True)``.

An operation can be a plain tuple, whose first item is its kind. To read its fields by name, the functions here first
convert it to its class, as in ``op.Claim(*operation)``.
"""

from itertools import chain, starmap
from typing import Any, NamedTuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.dialect_operations import SETTLE, Settle
from raftq_cluster.core.outcomes import DocRow, Posted, SetRow, Settled, TaskRow
from raftq_cluster.core.positions import APPEND_ID, INSERT_ID, KIND


class Part(NamedTuple):
    """A queue, namespace or task that an operation names."""

    name: str  # a queue or namespace; "" if the part is a task that is named only by its id
    # The task's id; "" if the part is only a queue or namespace.
    id: str = ""
    is_insert: bool = False

    @property
    def is_task_by_id(self) -> bool:
        """Whether this part is an existing task that the operation identifies only by id, without naming its queue."""
        return not self.name


def parts_of(operation: Any) -> list[Part]:
    """Return the queues, namespaces and tasks that an operation names. The router picks the shard by the first one.

    The result is [] for the kinds of operations that the router handles specially. For example, the router splits a
    renewal by the ids of its tasks.
    """
    match operation[KIND]:
        case op.MODIFY:
            return _modification_parts(op.Modify(*operation))
        case op.CLAIM:
            return list(map(Part, op.Claim(*operation).queues))
        case op.CLAIM_DOCS:
            doc_claim = op.ClaimDocs(*operation)
            parts = [Part(namespace) for namespace, *_ in doc_claim.sets]
            task_id, _version, _queue = doc_claim.task  # the task whose lease the docs share
            return [*parts, Part("", task_id)] if task_id else parts
        case op.PAUSE_GROUP | op.CONFIGURE_GROUP:
            _kind, _header, queue, *_ = operation
            return [Part(queue)]
        case kind if kind == SETTLE:  # completes, renews or releases a task by its integer id
            return [Part(Settle(*operation).queue)]
        case _:
            return []


def _modification_parts(modify: op.Modify) -> list[Part]:
    """Return the queues, namespaces and tasks that a modification names.

    Existing tasks come first, because the first part selects the shard. If the modification also inserts a task that
    belongs to another shard, the resulting error is then about the insert, and not about an existing task.
    """
    changes: Any = modify.changes
    more = op.more_of(modify)
    inserted = {insert[INSERT_ID] for insert in modify.inserts}
    appends = [append for append in more.appends if append[APPEND_ID] not in inserted]
    targets = (*changes, *modify.deletes, *modify.depends, *appends, *more.trims, *more.emits)
    parts = [Part("", id_) for id_, *_ in targets]
    for id_, queue, *_ in more.posts:
        parts += [part for part in (Part("", id_), Part(queue)) if part.id or part.name]
    parts += [Part(new_queue, id_) for id_, _version, new_queue, *_ in changes if new_queue]
    # The modification's items that concern docs. Each item is a tuple whose first field is the doc's namespace.
    docs: Any = chain(*op.docs_of(modify))
    parts += [Part(namespace) for namespace, *_ in docs]
    parts += [
        Part(insert.queue, insert.id, is_insert=True)
        for insert in starmap(op.Insert, modify.inserts)
    ]
    return parts


def awaited_by(operation: Any) -> set[str]:
    """Return the ids of the tasks that the operation's tasks wait for (``after``)."""
    links = op.links_of(operation) if operation[KIND] == op.MODIFY else []
    return {id_ for _position, ids in links for id_ in ids}


def pattern_of(operation: Any) -> str:
    """If an operation changes settings, return the name pattern to which they apply. Otherwise return ""."""
    if operation[KIND] == op.CHANGE_SETTINGS:
        operation = op.ChangeSettings(*operation).settings
    return op.Configure(*operation).pattern if operation[KIND] == op.CONFIGURE else ""


def names_in(outcome: Any) -> list[str]:
    """Return the queues and namespaces of the rows in an outcome."""
    fields = [outcome] if isinstance(outcome, Settled) else outcome
    rows = [row for field in fields if isinstance(field, tuple) for row in field]
    queues = [row.queue for row in rows if isinstance(row, TaskRow | Posted)]
    return queues + [row.namespace for row in rows if isinstance(row, DocRow | SetRow)]
