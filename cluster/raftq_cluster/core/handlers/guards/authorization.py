"""Check the caller's permissions for operations that name tasks by id.

Permissions are granted on queues (``docs/security.md``). The state machine checks them, because only it knows in which
queue a task is when the operation is applied. A missing permission has one of two results:

- If the caller may not even read the task's queue, the task is *hidden*. The operation treats it as missing, so that
  the caller does not learn that it exists.
- Otherwise the whole operation is refused as ``forbidden``.

Links between tasks (``jobs/job_links``) are an exception. Suppose that a modification makes task A wait for a hidden
task B. Treating B as missing would start A too early. So A does wait, but the response omits the link. The caller can
still infer that B exists, because A does not start. This leak matters only for ids that clients choose, because
generated ids cannot be guessed.

``move_permissions`` has the rules that depend on a task's other fields.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from raftq.wire.names import work_queue_of
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import doc_modification
from raftq_cluster.core.handlers.jobs import task_keys
from raftq_cluster.core.handlers.move_permissions import facts_of, further_permissions
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.permissions import CHANGE as MAY_CHANGE
from raftq_cluster.core.permissions import CLAIM as MAY_CLAIM
from raftq_cluster.core.permissions import DELETE as MAY_DELETE
from raftq_cluster.core.permissions import INSERT as MAY_INSERT
from raftq_cluster.core.permissions import NAMES, READ, Grants, allows
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_state import is_worker_queue


class RequiredPermission(NamedTuple):
    """One permission that the caller needs on ``queue`` for one part of a modification, such as an insert."""

    task_id: str
    permission: int
    queue: str
    is_source: bool  # True if the task is in ``queue`` now; False if ``queue`` is its destination


def check_modification(state: State, grants: Grants, modify: op.Modify) -> set[str] | Refused:
    """Check the caller's permissions for a modification. Return a refusal, or else the ids of the hidden tasks.

    A task is *hidden* if the caller lacks a required permission on the task's queue, and may not even read that queue.
    Later checks for a hidden task are ignored, because a ``forbidden`` refusal would reveal that the task exists. For
    this to work when a task is moved, ``required_permissions`` must yield the source queue before the destination.
    """
    hidden: set[str] = set()
    refused: Refused | None = None
    tasks = state.tasks

    def queue_of(id_: str) -> str:
        task = tasks.get(id_)
        return "" if task is None else task.queue.name

    required = required_permissions(modify, queue_of)
    for task_id, permission, queue, is_source in required:
        if allows(grants, permission, queue):
            continue
        if is_source and not allows(grants, READ, queue):
            hidden.add(task_id)
        elif refused is None and task_id not in hidden:
            refused = forbidden(permission, queue)
    # Skip ``further_permissions`` if it cannot require anything. For a delete, it requires a permission only if the
    # deleted task or its parent workflow has a journal, inbox or stream. No task has any of these while ``state.logs``
    # is empty.
    if modify.changes or modify.more or state.logs:
        for task_id, permission, queue in further_permissions(modify, facts_of(state)):
            if refused is None and task_id not in hidden and not allows(grants, permission, queue):
                # ``permission`` is a bit mask of permissions, any one of which would suffice. The refusal names one of
                # them: ``permission & -permission`` is the lowest set bit.
                refused = forbidden(permission & -permission, queue)
    return refused or _refuse_replacement(state, grants, modify) or hidden


def _refuse_replacement(state: State, grants: Grants, modify: op.Modify) -> Refused | None:
    """Require the permission ``change`` for an insert that replaces an existing task with the same key.

    Without this check, a client that may only insert could unblock other jobs. For example, replacing a failed payment
    job could start the jobs that wait for that payment. Replacing a cancelled task does not need the permission.
    """
    for old in task_keys.plan(state, modify).replaced.values():
        queue = work_queue_of(old.shared.origin or old.queue.name)
        if not (old.is_cancelled() or allows(grants, MAY_CHANGE, queue)):
            return forbidden(MAY_CHANGE, queue)
    return None


def settle_refusal(state: State, operation: dialect.Settle, task: Task) -> Refused | None:
    """Refuse an ack or a nack if the caller lacks the permissions for the equivalent modification."""
    grants = op.header_of(operation).grants
    action = operation.action
    if grants is None:
        return None
    if action == dialect.ACK:
        delete = op.Delete(task.id, task.version)
        modify = op.Modify(None, task.work.claimant, deletes=[delete])
        checked = check_modification(state, grants, modify)
        return checked if isinstance(checked, Refused) else None
    # A nack could shorten the delay of a delayed task. The permission ``claim`` does not allow that, so such a nack
    # also needs ``change``.
    is_delayed = task.at > state.now_ms and not task.is_held()
    if action == dialect.NACK and is_delayed and not allows(grants, MAY_CHANGE, task.queue.name):
        return forbidden(MAY_CHANGE, task.queue.name)
    return None


def doc_lease_refusal(state: State, modify: op.Modify) -> Refused | None:
    """Require the permission ``claim`` for a write that would end, extend or take the lease of an existing doc set.

    A doc set is all docs of a namespace that have the same key. Comparing the caller's name with the lease holder's is
    not enough, because any client can send the holder's name.

    Creating a new doc set with a lease does not need the permission. Writers use such a lease as a time to live: in a
    garbage-collected namespace, docs are deleted once their lease has ended.

    Call this only after ``doc_modification.failures`` has found no failure.
    """
    grants = op.header_of(modify).grants
    now_ms = state.now_ms
    if grants is None:
        return None
    planned = doc_modification.plan(state, modify)
    for (namespace, key), lock in planned.locks.items():
        old = state.docs.set_of(namespace, key)
        is_affected = old is not None and (
            old.lock.is_held(now_ms) or (lock.claimant and old.count())
        )
        if is_affected and not allows(grants, MAY_CLAIM, namespace):
            return forbidden(MAY_CLAIM, namespace)
    return None


def check_renewal(
    state: State, grants: Grants | None, targets: Sequence[op.Target]
) -> set[str] | Refused:
    """Check that the caller has the permission ``claim`` for each task whose lease it renews.

    Return a refusal if that permission is missing for a task that the caller may read. Otherwise return the ids of the
    hidden tasks: those for which the caller lacks both ``claim`` and ``read``.
    """
    hidden: set[str] = set()
    if grants is None:
        return hidden
    for target in targets:
        task = state.tasks.get(target.id)
        if task is None or allows(grants, MAY_CLAIM, task.queue.name):
            continue
        if allows(grants, READ, task.queue.name):
            return forbidden(MAY_CLAIM, task.queue.name)
        hidden.add(target.id)
    return hidden


def forbidden(permission: int, queue: str) -> Refused:
    """Return the refusal for a missing permission on a queue."""
    return Refused("forbidden", f"this needs the permission {NAMES[permission]} on queue {queue}")


def is_hidden(state: State, grants: Grants | None, task_id: str) -> bool:
    """Return whether a task exists, but is in a queue that the caller may not read."""
    task = state.tasks.get(task_id)
    return not (grants is None or task is None or allows(grants, READ, task.queue.name))


def _awaited_ids(modify: op.Modify) -> list[str]:
    """Return the ids of all tasks that the modification's inserted or changed tasks are to wait for."""
    return [id_ for _, ids in op.links_of(modify) for id_ in ids]


def required_permissions(
    modify: op.Modify,
    queue_of: Callable[[str], str],
) -> Iterator[RequiredPermission]:
    """Yield the permissions that a modification needs.

    Permissions apply to queues, so a reference to a task that does not exist needs no permission.

    Args:
        modify: the modification.
        queue_of: returns the queue of the task with an id, or "" if the task is missing.
    """
    more = op.more_of(modify)
    appended = {append.id for append in more.appends}
    for insert in modify.inserts:
        queue, id_ = insert.queue, insert.id
        yield RequiredPermission(id_, MAY_INSERT, queue, is_source=False)
        # Inserting a child task also needs ``read``, because the child's result is sent to the parent workflow.
        if insert.options and insert.options.parent:
            yield RequiredPermission(id_, READ, queue, is_source=False)
        # Writing the new task's journal needs the permission ``change``, because workers trust what a journal says.
        if id_ in appended:
            yield RequiredPermission(id_, MAY_CHANGE, queue, is_source=False)
    for change in modify.changes:
        if queue := queue_of(change.id):
            yield from _of_change(change, queue)
    # Each of the following parts refers to a task, and needs a permission on that task's current queue.
    others = [(delete.id, MAY_DELETE) for delete in modify.deletes]
    others += [
        (delete.id, MAY_CHANGE)
        for delete in modify.deletes
        if delete.options and delete.options.result
    ]
    # A claimant is only a name. Without this, a token that cannot hold a task could charge budgets in a holder's name.
    others += [(id_, MAY_CLAIM) for id_ in op.ids_with_cost(modify)]
    others += [(depend.id, READ) for depend in modify.depends]
    others += [(append.id, MAY_CHANGE) for append in more.appends]
    others += [(trim.id, MAY_CHANGE) for trim in more.trims]
    others += [(emit.id, MAY_CHANGE) for emit in more.emits]
    others += [(awaited, READ) for awaited in _awaited_ids(modify)]
    for id_, permission in others:
        if queue := queue_of(id_):
            yield RequiredPermission(id_, permission, queue, is_source=True)


def _of_change(change: op.Change, queue: str) -> Iterator[RequiredPermission]:
    id_ = change.id
    destination = change.queue
    options = change.options_or_default
    if destination is None or destination == queue:
        needed = MAY_DELETE if op.is_kept_deletion(change) else MAY_CHANGE
        yield RequiredPermission(id_, needed, queue, is_source=True)
        return
    yield RequiredPermission(id_, MAY_DELETE, queue, is_source=True)
    yield RequiredPermission(id_, MAY_INSERT, destination, is_source=False)
    # A move also needs the permission ``change`` if it sets any of the fields below. The permissions ``delete`` and
    # ``insert`` do not cover these fields.
    if options.result or options.cancel or options.status is not None or change.reason_code:
        yield RequiredPermission(id_, MAY_CHANGE, queue, is_source=True)
    if is_worker_queue(destination) or change.expired_leases:
        yield RequiredPermission(id_, MAY_CHANGE, destination, is_source=False)
