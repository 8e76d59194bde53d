"""Find the *home* of an operation: the shard that must execute it. Refuse an atomic operation that would need two.

An operation names queues, namespaces and tasks, its *parts* (see ``routing_keys``). The shards file gives the shard of a queue
or namespace, and the ``Locator`` that of a task. Usually all parts are in one shard, and ``known_homes`` says so without
any request. Otherwise the router divides the operation if it can, as it does a renewal, or else calls ``find_home``.

A queue that is *moving* has two shards, the new one and the old one (see ``prefix_moves``). For example, a modification that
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

# The kinds of operations that can concern another shard, but that ``known_homes`` does not examine.
_UNEXAMINED: Final = {op.TRANSACT, op.CLAIM_DOCS, op.CONFIGURE, op.CHANGE_SETTINGS, op.FORGET}


def known_homes(locator: Locator, operations: Iterable[Any]) -> list[str]:
    """Return the home of each operation, or "" if it is not known at once.

    It is not known for the ``_UNEXAMINED`` kinds, for a task that must be searched for, for a moving queue, and for
    parts in different shards.
    """
    file = locator.file
    homes = []
    for operation in operations:
        kind = operation[0]
        if kind == op.MODIFY:
            home = _known_modify_home(locator, operation)
        elif kind == op.CLAIM:
            home = common_home(map(file.home, operation.queues))
        elif kind == SETTLE:
            home = file.home(operation.queue)
        elif kind == op.RENEW:
            home = common_home([locator.home_to_change(id_) for id_, _ in operation.targets])
        elif kind == op.RESTRICTED:
            (home,) = known_homes(locator, [op.unwrap(operation)])
        else:  # the remaining kinds, such as a tick, are for this node's shard
            home = "" if kind in _UNEXAMINED else file.own
        homes.append(home)
    return homes


def _known_modify_home(locator: Locator, modify: op.Modify) -> str:
    _kind, _key, _mark, _claimant, inserts, changes, deletes, depends = modify
    queue_home, task_home = locator.file.home, locator.home_to_change
    if len(inserts) + len(deletes) == 1 and not (changes or depends):  # the usual case
        return queue_home(inserts[0].queue) if inserts else task_home(deletes[0].id)
    with_queue: tuple[Any, ...] = (*inserts, *changes)
    with_id: tuple[Any, ...] = (*changes, *deletes, *depends)
    queues = [part.queue for part in with_queue if part.queue]
    ids = [part.id for part in with_id]
    return common_home([*map(queue_home, queues), *map(task_home, ids)])


def common_home(homes: Iterable[str]) -> str:
    """Return the shard on which all ``homes`` agree, or "" if they differ."""
    different = set(homes)
    return different.pop() if len(different) == 1 else ""


async def find_home(locator: Locator, operation: Any) -> str:
    """Return the home of an atomic operation, and ask all shards for its tasks if necessary.

    Return "" if none of its parts was found, or if one of its tasks may be in a shard that did not answer. The router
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
    task_homes, undecided = await locator.locate(
        to_change.difference(new_tasks), awaited.difference(new_tasks)
    )
    shards_of = _shards_of_parts(locator, parts, task_homes)
    if undecided or not shards_of:
        return ""
    # An awaited task that is neither found nor inserted has ended already, and does not matter.
    awaited_homes = {id_: task_homes[id_] for id_ in awaited if id_ in task_homes}
    home = _choose_home(shards_of, awaited_homes.values())
    for id_, shard in awaited_homes.items():
        _refuse_wait_elsewhere(home, id_, [shard])
    for id_ in awaited.intersection(new_tasks):
        _refuse_wait_elsewhere(home, id_, new_tasks[id_])
    _refuse_parts_elsewhere(home, shards_of)
    return home


def _shards_of_parts(
    locator: Locator, parts: Iterable[Part], task_homes: Mapping[str, str]
) -> dict[Part, Sequence[str]]:
    """Return the shards that can execute each part: one, or the new and the old one. Leave out missing tasks."""
    shards_of: dict[Part, Sequence[str]] = {}
    for part in parts:
        if not part.is_task_by_id:
            shards_of[part] = part.owners(locator.file)
        elif part.id in task_homes:
            shards_of[part] = [task_homes[part.id]]
    return shards_of


def _choose_home(shards_of: Mapping[Part, Sequence[str]], awaited_homes: Collection[str]) -> str:
    """Return a shard of the first part. ``parts_of`` puts existing tasks first, because they leave no choice.

    For a moving queue, take the new shard, unless only the old one has an awaited task: a task can wait only within
    its own shard.
    """
    candidates = next(iter(shards_of.values()))
    return next((shard for shard in candidates if shard in awaited_homes), candidates[0])


def _refuse_wait_elsewhere(home: str, id_: str, shards: Sequence[str]) -> None:
    """Refuse to wait for a task of other shards, because ``home`` would never learn that it has ended."""
    if home not in shards:
        why = f"a task can wait only for tasks of its own shard, and {id_} is in the shard {shards[0]}"
        raise Refusal("invalid", f"{why}: let that job enqueue this one when it ends")


def _refuse_parts_elsewhere(home: str, shards_of: Mapping[Part, Sequence[str]]) -> None:
    """Refuse an operation that needs another shard besides ``home``.

    If only inserts belong elsewhere, they are listed as failed parts, so that the client can send them separately.
    """
    elsewhere = [(part, shards[0]) for part, shards in shards_of.items() if home not in shards]
    if not elsewhere:
        return
    part, other = elsewhere[0]
    what = part.name or f"the task {part.id}"
    why = f"one request changes one shard, and {what} is in the shard {other}, the rest in {home}: send two requests"
    inserts = [
        (part.insert_position, part.id) for part, _ in elsewhere if part.insert_position is not None
    ]
    if len(inserts) < len(elsewhere):
        raise Refusal("invalid", why)
    failed = [out.FailedPart(out.INSERT, position, id_, out.SHARD) for position, id_ in inserts]
    raise refusal_of(out.Refused("dependency", why, tuple(failed)))
