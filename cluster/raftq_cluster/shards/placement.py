"""Find the shard that must execute an operation. Refuse an atomic operation that would need two.

An operation names queues, namespaces and tasks, its parts (see ``routing_keys``). The shards file gives the shard of a
queue or namespace, and the ``Locator`` that of a task. Usually all parts are in one shard, which ``known_shards`` finds
without a request. Otherwise the router splits the operation if it can, as with a renewal, or calls ``find_shard``.

A moving queue has two shards, the new one and the old one (see ``prefix_moves``). For example, a modification that
only inserts into such a queue goes to the new shard. If it also deletes a task of the old shard, all of it goes there.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core import outcomes as out
from raftq_cluster.core.dialect_operations import SETTLE
from raftq_cluster.service.refusals import Refusal, refusal_of
from raftq_cluster.shards.routing_keys import Part, awaited_by, parts_of
from raftq_cluster.shards.task_locator import Locator

# The kinds of operations that can concern another shard, but that ``known_shards`` does not examine.
_SLOW_PATH_KINDS: Final = {op.TRANSACT, op.CLAIM_DOCS, op.CONFIGURE, op.CHANGE_SETTINGS, op.FORGET}


def known_shards(locator: Locator, operations: Iterable[Any]) -> list[str]:
    """Return the shard of each operation, or "" if it is not known at once.

    It is not known for ``_SLOW_PATH_KINDS``, for a task that must be searched for, for a moving queue, and
    for parts in different shards.
    """
    file = locator.file
    targets = []
    for operation in operations:
        kind = operation[0]
        if kind == op.MODIFY:
            target = _known_modify_shard(locator, operation)
        elif kind == op.CLAIM:
            target = common_shard(map(file.sole_owner, operation.queues))
        elif kind == SETTLE:
            target = file.sole_owner(operation.queue)
        elif kind == op.RENEW:
            target = common_shard([locator.shard_to_change(id_) for id_, _ in operation.targets])
        elif kind == op.RESTRICTED:
            (target,) = known_shards(locator, [op.unwrap(operation)])
        else:  # the remaining kinds, such as a tick, are for this node's shard
            target = "" if kind in _SLOW_PATH_KINDS else file.own
        targets.append(target)
    return targets


def _known_modify_shard(locator: Locator, modify: op.Modify) -> str:
    _kind, _key, _fingerprint, _claimant, inserts, changes, deletes, depends = modify
    queue_shard, task_shard = locator.file.sole_owner, locator.shard_to_change
    if len(inserts) + len(deletes) == 1 and not (changes or depends):  # the usual case
        return queue_shard(inserts[0].queue) if inserts else task_shard(deletes[0].id)
    with_queue: tuple[Any, ...] = (*inserts, *changes)
    with_id: tuple[Any, ...] = (*changes, *deletes, *depends)
    queues = [part.queue for part in with_queue if part.queue]
    ids = [part.id for part in with_id]
    return common_shard([*map(queue_shard, queues), *map(task_shard, ids)])


def common_shard(targets: Iterable[str]) -> str:
    """Return the shard on which all ``targets`` agree, or "" if they differ."""
    different = set(targets)
    return different.pop() if len(different) == 1 else ""


async def find_shard(locator: Locator, operation: Any) -> str:
    """Return the shard of an atomic operation, and ask all shards for its tasks if necessary.

    Return "" if none of its parts was found, or if one of its tasks may be in a shard that did not respond. The router
    then tries the operation in each shard.

    Raises:
        Refusal: the operation needs two shards; or as ``Locator.locate``.
    """
    parts = parts_of(operation)
    awaited = awaited_by(operation)  # the ids in ``after``
    # A task that the operation inserts is not searched for, because its queue gives its shards.
    inserts = [part for part in parts if part.insert_position is not None]
    new_tasks = {part.id: part.owners(locator.file) for part in inserts}
    to_change = {part.id for part in parts if part.is_task_by_id}
    task_shards, undecided = await locator.locate(
        to_change.difference(new_tasks), awaited.difference(new_tasks)
    )
    shards_of = _shards_of_parts(locator, parts, task_shards)
    if undecided or not shards_of:
        return ""
    # An awaited task that is neither found nor inserted has ended already, and does not matter.
    awaited_shards = {id_: task_shards[id_] for id_ in awaited if id_ in task_shards}
    target = _choose_shard(shards_of, awaited_shards.values())
    for id_, shard in awaited_shards.items():
        _refuse_wait_elsewhere(target, id_, [shard])
    for id_ in awaited.intersection(new_tasks):
        _refuse_wait_elsewhere(target, id_, new_tasks[id_])
    _refuse_parts_elsewhere(target, shards_of)
    return target


def _shards_of_parts(
    locator: Locator, parts: Iterable[Part], task_shards: Mapping[str, str]
) -> dict[Part, Sequence[str]]:
    """Return the shards that can execute each part: one, or the new and the old one. Leave out missing tasks."""
    shards_of: dict[Part, Sequence[str]] = {}
    for part in parts:
        if not part.is_task_by_id:
            shards_of[part] = part.owners(locator.file)
        elif part.id in task_shards:
            shards_of[part] = [task_shards[part.id]]
    return shards_of


def _choose_shard(shards_of: Mapping[Part, Sequence[str]], awaited_shards: Collection[str]) -> str:
    """Return a shard of the first part. ``parts_of`` puts existing tasks first, because they leave no choice.

    For a moving queue, take the new shard, unless only the old one has an awaited task: a task can wait only within
    its own shard.
    """
    candidates = next(iter(shards_of.values()))
    return next((shard for shard in candidates if shard in awaited_shards), candidates[0])


def _refuse_wait_elsewhere(target: str, id_: str, shards: Sequence[str]) -> None:
    """Refuse to wait for a task of other shards, because ``target`` would never learn that it has ended."""
    if target not in shards:
        why = f"a task can wait only for tasks of its own shard, and {id_} is in the shard {shards[0]}"
        raise Refusal("invalid", f"{why}: let that job enqueue this one when it ends")


def _refuse_parts_elsewhere(target: str, shards_of: Mapping[Part, Sequence[str]]) -> None:
    """Refuse an operation that needs another shard besides ``target``.

    If only inserts belong elsewhere, they are listed as failed parts, so that the client can send them separately.
    """
    elsewhere = [(part, shards[0]) for part, shards in shards_of.items() if target not in shards]
    if not elsewhere:
        return
    part, other = elsewhere[0]
    what = part.name or f"the task {part.id}"
    why = f"one request changes one shard, and {what} is in the shard {other}, the rest in {target}: send two requests"
    inserts = [
        (part.insert_position, part.id) for part, _ in elsewhere if part.insert_position is not None
    ]
    if len(inserts) < len(elsewhere):
        raise Refusal("invalid", why)
    failed = [out.FailedPart(out.INSERT, position, id_, out.SHARD) for position, id_ in inserts]
    raise refusal_of(out.Refused("dependency", why, tuple(failed)))
