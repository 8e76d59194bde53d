"""Read and replace the fields of an operation by which it is routed. Pure.

Here, a *part* of an operation is a queue, namespace or task that it names.
"""

from collections.abc import Iterator
from itertools import chain, starmap
from typing import Any, NamedTuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.dialect_operations import SETTLE
from raftq_cluster.shards.shard_file import ShardFile


class Part(NamedTuple):
    """A queue, namespace or task that an operation names."""

    name: str  # a queue or namespace; "" if the part is a task that is named only by its id
    id: str = ""  # of the task
    # Whether it stays in the old shard while its word moves to another (see ``moving``). That is true of docs, and of
    # tasks with integer ids, which are inserted and claimed with ``serial``.
    is_pinned: bool = False
    insert: int | None = None  # for an insert, its position in the request

    def owners(self, file: ShardFile) -> tuple[str, ...]:
        """Return the shards that can execute this part, which must have a name."""
        return (file.old_owner(self.name),) if self.is_pinned else file.owners(self.name)


def parts_of(operation: Any) -> Iterator[Part]:
    """Yield the parts that decide the shard of a claim, a modification or the like. A renewal has none."""
    # [0] is the kind. An operation that another shard has sent inside a wrapper is a plain tuple. Only claims and
    # ``Settle`` are never wrapped, so that their fields always have names.
    inner = op.unwrap(operation)
    if inner[0] == op.CLAIM:
        yield from (Part(queue, is_pinned=inner.serial) for queue in inner.queues)
    elif inner[0] == SETTLE:  # completes, renews or releases a task by its integer id
        yield Part(inner.queue, is_pinned=True)
    elif inner[0] == op.CLAIM_DOCS:
        claim = op.ClaimDocs(*inner)
        yield from (Part(namespace, is_pinned=True) for namespace, *_ in claim.sets)
        if task_id := claim.task[0]:
            yield Part("", task_id)
    elif inner[0] in (op.MODIFY, op.TRANSACT):
        inserts, changes, deletes, depends = inner[4:8]
        yield from (Part("", id_) for id_, *_ in (*changes, *deletes, *depends))
        yield from (Part(new_queue, id_) for id_, _, new_queue, *_ in changes if new_queue)
        docs: Any = op.Transact(*inner).docs if inner[0] == op.TRANSACT else ()
        yield from (Part(namespace, is_pinned=True) for namespace, *_ in chain(*docs))
        for position, insert in enumerate(starmap(op.Insert, inserts)):
            yield Part(insert.queue, insert.id, is_pinned=insert.serial, insert=position)


def awaited_by(operation: Any) -> set[str]:
    """Return the ids of the tasks that the operation's tasks wait for (``after``)."""
    inner = op.unwrap(operation)
    links = op.Transact(*inner).links if inner[0] == op.TRANSACT else ()
    return {id_ for _, ids in links for id_ in ids}


def pattern_of(operation: Any) -> str:
    """Return the pattern whose settings an operation changes, "" if it changes none."""
    if operation[0] == op.CHANGE_SETTINGS:
        operation = op.ChangeSettings(*operation).settings
    return op.Configure(*operation).pattern if operation[0] == op.CONFIGURE else ""


def with_field(operation: Any, **field: Any) -> Any:
    """Return a copy of an operation with a field replaced, inside the wrapper with the client's rights, if any."""
    if isinstance(
        operation, op.Restricted
    ):  # the other wrapper, ``WhenFull``, is added after routing
        return operation._replace(operation=with_field(operation.operation, **field))
    return operation._replace(**field)
