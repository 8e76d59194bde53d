"""Say which queues, namespaces and tasks an operation names, because they decide its shard. Pure.

Here, each of them is a ``Part`` of the operation. For example, a modification that deletes the task ``t1`` and inserts
``t2`` into ``/mail`` has the parts ``Part("", "t1")`` and ``Part("/mail", "t2", insert_position=0)``.

An operation that another shard has forwarded can be a plain tuple, whose first item is its kind. So the functions that
read an operation put it into its class first, as in ``op.Claim(*inner)``.
"""

from itertools import chain, starmap
from typing import Any, Final, NamedTuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.dialect_operations import SETTLE, Settle
from raftq_cluster.shards.shard_file import ShardFile

_MODIFY_FIELDS: Final = len(op.Modify._fields)  # a ``Transact`` begins with the same fields


class Part(NamedTuple):
    """A queue, namespace or task that an operation names."""

    name: str  # a queue or namespace; "" if the part is a task that is named only by its id
    id: str = ""  # of the task
    # Whether it stays in the old shard while its prefix moves (see ``prefix_moves``), because two shards cannot share
    # it. Docs with one key have one version and lease. Integer ids (``serial``) come from one counter for each queue.
    is_pinned: bool = False
    insert_position: int | None = None  # among the inserts of the request; None for other parts

    @property
    def is_task_by_id(self) -> bool:
        """Whether this is an existing task, whose queue the operation does not name."""
        return not self.name

    def owners(self, file: ShardFile) -> tuple[str, ...]:
        """Return the shards that can execute this part, which must have a name."""
        return (file.old_owner(self.name),) if self.is_pinned else file.owners(self.name)


def parts_of(operation: Any) -> list[Part]:
    """Return the parts of a claim, a modification or the like. ``placement`` chooses the shard by the first one.

    Other kinds give [], because the router has special rules for them: it divides a renewal by the ids of its
    tasks, for example.
    """
    inner = op.unwrap(operation)
    match inner[0]:
        case op.MODIFY:
            return _modification_parts(op.Modify(*inner), [])
        case op.TRANSACT:
            # The inserts, changes, deletes and so on of docs.
            docs: Any = chain(*op.Transact(*inner).docs)
            namespaces = [namespace for namespace, *_ in docs]
            return _modification_parts(op.Modify(*inner[:_MODIFY_FIELDS]), namespaces)
        case op.CLAIM:
            claim = op.Claim(*inner)
            return [Part(queue, is_pinned=claim.serial) for queue in claim.queues]
        case op.CLAIM_DOCS:
            doc_claim = op.ClaimDocs(*inner)
            parts = [Part(namespace, is_pinned=True) for namespace, *_ in doc_claim.sets]
            task_id, _version, _queue = doc_claim.task  # the task whose lease the docs share
            return [*parts, Part("", task_id)] if task_id else parts
        case kind if kind == SETTLE:  # completes, renews or releases a task by its integer id
            return [Part(Settle(*inner).queue, is_pinned=True)]
        case _:
            return []


def _modification_parts(modify: op.Modify, namespaces: list[str]) -> list[Part]:
    """Return the existing tasks first, because their shard is fixed. An insert into a moving queue has a choice."""
    changes: Any = modify.changes
    parts = [Part("", id_) for id_, *_ in (*changes, *modify.deletes, *modify.depends)]
    parts += [Part(new_queue, id_) for id_, _version, new_queue, *_ in changes if new_queue]
    parts += [Part(namespace, is_pinned=True) for namespace in namespaces]
    for position, insert in enumerate(starmap(op.Insert, modify.inserts)):
        parts.append(
            Part(insert.queue, insert.id, is_pinned=insert.serial, insert_position=position)
        )
    return parts


def awaited_by(operation: Any) -> set[str]:
    """Return the ids of the tasks that the operation's tasks wait for (``after``)."""
    inner = op.unwrap(operation)
    links = op.Transact(*inner).links if inner[0] == op.TRANSACT else ()
    return {id_ for _position, ids in links for id_ in ids}


def pattern_of(operation: Any) -> str:
    """Return the pattern whose settings an operation changes, "" if it changes none."""
    if operation[0] == op.CHANGE_SETTINGS:
        operation = op.ChangeSettings(*operation).settings
    return op.Configure(*operation).pattern if operation[0] == op.CONFIGURE else ""


def with_field(operation: Any, **field: Any) -> Any:
    """Return a copy of an operation with a field replaced, inside the wrapper with the client's permissions, if any.

    This is only for the operations of this node's own clients, which are never plain tuples.
    """
    if isinstance(operation, op.Restricted):
        return operation._replace(operation=with_field(operation.operation, **field))
    return operation._replace(**field)
