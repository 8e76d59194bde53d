"""Check the caller's rights for operations that name tasks by id.

This happens in the state machine, because only there is it certain in which queue a task is. If the caller may not read
a task's queue, the task is *hidden*: the answer says that it does not exist. If the caller may read the queue but lacks
another right, the whole operation is refused. ``docs/security.md`` specifies the rights.

Links are an exception: a task does not wait for a missing one, so it would start too early. So ``transaction`` links to
a hidden task, and only removes the link from the answer. But an id that begins with a queue's name can be guessed. To
wait for such an id, the caller needs ``read`` or ``insert`` on that queue, either of which would reveal the task
anyway.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.named_ids import queues_in
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.patterns import ERRORS
from raftq_cluster.core.rights import CHANGE as MAY_CHANGE
from raftq_cluster.core.rights import CLAIM as MAY_CLAIM
from raftq_cluster.core.rights import DELETE as MAY_DELETE
from raftq_cluster.core.rights import INSERT as MAY_INSERT
from raftq_cluster.core.rights import NAMES, READ, Grants, allows, has_steps, right_to_insert
from raftq_cluster.core.state import State


class Need(NamedTuple):
    """A right on a queue that one insert, change, delete, depend or link needs."""

    id: str
    right: int
    queue: str
    is_source: bool  # True if the task is in ``queue`` now; False if ``queue`` is its destination


def hidden_tasks(
    state: State, grants: Grants, modify: op.Modify | op.Transact
) -> set[str] | Refused:
    """Return the ids of the tasks that are hidden from the caller, or a refusal of the whole modification.

    A part with a hidden task causes no refusal, because that would reveal the task. For a move, this relies on
    ``needs_of`` yielding the need on the source queue before those on the destination.
    """
    hidden: set[str] = set()
    # Version 1 of the rules refuses all links to hidden tasks instead; see ``job_links.refusal``.
    refused = _refuse_guessable_ids(grants, _awaited_ids(modify)) if state.rules >= 2 else None
    tasks = state.tasks

    def queue_of(id_: str) -> str:
        task = tasks.get(id_)
        return "" if task is None else task.queue.name

    needs = needs_of(modify, queue_of, state.rules, lambda id_: tasks[id_].value)
    for part_id, right, queue, is_source in needs:
        if allows(grants, right, queue):
            continue
        if is_source and not allows(grants, READ, queue):
            hidden.add(part_id)
        elif refused is None and part_id not in hidden:
            refused = forbidden(right, queue)
    return refused or hidden


def hidden_targets(state: State, grants: Grants, renew: op.Renew) -> set[str] | Refused:
    """Return the ids of the targets that are hidden from the caller, or a refusal of the whole renewal."""
    hidden = set()
    for id_, _ in renew[4]:  # Renew.targets
        task = state.tasks.get(id_)
        if task is None or allows(grants, MAY_CLAIM, task.queue.name):
            continue
        if allows(grants, READ, task.queue.name):
            return forbidden(MAY_CLAIM, task.queue.name)
        hidden.add(id_)
    return hidden


def forbidden(right: int, queue: str) -> Refused:
    """Return the refusal for a missing right on a queue."""
    return Refused("forbidden", f"this needs the right {NAMES[right]} on queue {queue}")


def can_see_lease_task(state: State, grants: Grants, claim: op.ClaimDocs) -> bool:
    """Return False if a ``ClaimDocs`` takes its lease from a task that is hidden from the caller."""
    task_id, _, _ = claim[6]  # ClaimDocs.task
    task = state.tasks.get(task_id)
    return task is None or allows(grants, READ, task.queue.name)


def _awaited_ids(modify: op.Modify | op.Transact) -> list[str]:
    """Return the ids of all tasks that the modification's links wait for."""
    # Position 11 is Transact.links.
    links: Any = modify[11] if modify[0] == op.TRANSACT else ()  # type: ignore[misc] # a Transact has this field
    return [id_ for _, ids in links for id_ in ids]


def _refuse_guessable_ids(grants: Grants, awaited: Sequence[str]) -> Refused | None:
    """Refuse ids that name a queue on which the caller has neither read nor insert, whether or not the tasks exist."""
    for id_ in awaited:
        queues = list(queues_in(id_))
        if queues and not any(allows(grants, READ | MAY_INSERT, queue) for queue in queues):
            return forbidden(READ, queues[0])
    return None


def needs_of(
    modify: op.Modify | op.Transact,
    queue_of: Callable[[str], str],
    rules: int,
    value_of: Callable[[str], bytes] = lambda _id: b"",
) -> Iterator[Need]:
    """Yield the rights that a modification needs. A part whose task is missing needs none, because it fails anyway.

    Args:
        modify: the modification.
        queue_of: returns the queue of the task with an id, or "" if the task is missing.
        rules: the version of the rules in force.
        value_of: returns the stored value of a task. Without it, only the values in ``modify`` are checked for steps.
    """
    _, _, _, _, inserts, changes, deletes, depends = modify[:8]
    # Whether adding a question, or a value with recorded steps, needs ``change``. ``core.rights`` has the reasons.
    protects_jobs = rules >= 3
    for insert in inserts:
        queue, id_, _, _, value = insert[:5]
        right = right_to_insert(queue) if protects_jobs else MAY_INSERT
        yield Need(id_, right, queue, is_source=False)
        if protects_jobs and has_steps(value):
            yield Need(id_, MAY_CHANGE, queue, is_source=False)
    for change in changes:
        id_, _, target, _, _, new_value = change[:6]
        queue = queue_of(id_)
        if not queue:
            continue
        if target is None or target == queue:
            yield Need(id_, MAY_CHANGE, queue, is_source=True)
        else:  # a move needs the rights of a delete and of an insert
            yield Need(id_, MAY_DELETE, queue, is_source=True)
            right = right_to_insert(target) if protects_jobs else MAY_INSERT
            yield Need(id_, right, target, is_source=False)
            if protects_jobs and _move_brings_steps(queue, target, value_of(id_), new_value):
                yield Need(id_, MAY_CHANGE, target, is_source=False)
    # The other parts each need one right on the queue in which their task is.
    others = [(deleted, MAY_DELETE) for deleted, _ in deletes]
    others += [(depended_on, READ) for depended_on, _ in depends]
    others += [(awaited, READ) for awaited in _awaited_ids(modify)]
    for id_, right in others:
        if queue := queue_of(id_):
            yield Need(id_, right, queue, is_source=True)


def _move_brings_steps(queue: str, target: str, value: bytes, new_value: bytes | None) -> bool:
    """Return whether a move from ``queue`` brings recorded steps of a job into ``target``.

    An unchanged value that moves to or from the queue's own error queue does not count, because its steps are not new.
    """
    if new_value is not None:
        return has_steps(new_value)
    involves_error_queue = target + ERRORS == queue or target == queue + ERRORS
    return not involves_error_queue and has_steps(value)
