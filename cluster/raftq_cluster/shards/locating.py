"""Find the *home* of an operation: the one shard that must execute it. Refuse an operation that would need two.

A queue or namespace belongs to the shard that owns the first word of its name (see ``shard_file``). So does a job with
a key, because its id contains its queue. Any other task is looked for in a cache of the tasks of other shards, then in
this node's state, and then in all shards. Tasks of this shard are not cached, so that they cost almost nothing extra.

``Locator.homes`` is the fast path, which asks no other shard. If it returns "", the router takes the slow path,
``find_home``. While a word *moves* to another shard, its queues have two possible homes, and always take the slow path.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from raftq_cluster.core import operations as op
from raftq_cluster.core import outcomes as out
from raftq_cluster.core import queries
from raftq_cluster.core.dialect_operations import SETTLE
from raftq_cluster.core.handlers.named_ids import queues_in
from raftq_cluster.service.facade import Service
from raftq_cluster.service.refusals import Refusal, refusal_of
from raftq_cluster.shards.gathering import answers_of
from raftq_cluster.shards.link import Link
from raftq_cluster.shards.parts import Part, awaited_by, parts_of
from raftq_cluster.shards.shard_file import ShardFile

SEEN_MAX: Final = 100_000  # tasks in the cache; when it is full, the older half is dropped
# Outcomes with tasks in the first field.
_WITH_TASKS: Final = frozenset({out.Claimed, out.ClaimReplayed, out.Modified, out.Transacted})
# The kinds of operations that can concern another shard, and for which ``Locator.homes`` has no fast path.
_SLOW_KINDS: Final = {op.TRANSACT, op.CLAIM_DOCS, op.CONFIGURE, op.CHANGE_SETTINGS, op.FORGET}


class Located(NamedTuple):
    """The result of a search for tasks. A task that is in neither field does not exist."""

    homes: dict[str, str]  # id -> shard, for the tasks that were found
    undecided: set[str]  # the ids that were not found while a shard could not answer


class Locator:
    """Finds shards. ``own`` is the service of this node's shard, and ``shard`` returns a service or link by name."""

    def __init__(
        self, own: Service, file: ShardFile, shard: Callable[[str], Service | Link]
    ) -> None:
        self.seen: dict[str, str] = {}  # id of a task -> the other shard where it was seen last
        self._own, self._file, self._shard = own, file, shard

    # --- without asking other shards; "" means unknown, moving or several shards ------------------

    def homes(self, operations: Iterable[Any]) -> list[str]:
        """Return the shard of each operation."""
        homes = []
        for operation in operations:
            kind = operation[0]
            if kind == op.MODIFY:
                home = self._modify_home(operation)
            elif kind == op.CLAIM:
                home = common_home(map(self._file.home, operation.queues))
            elif kind == SETTLE:
                home = self._file.home(operation.queue)
            elif kind == op.RENEW:
                home = common_home([self.home_to_change(id_) for id_, _ in operation.targets])
            elif kind == op.RESTRICTED:
                (home,) = self.homes([op.unwrap(operation)])
            else:
                home = "" if kind in _SLOW_KINDS else self._file.own
            homes.append(home)
        return homes

    def _modify_home(self, modify: Any) -> str:
        inserts, changes, deletes, depends = modify[4:]
        task_home = self.home_to_change
        if len(inserts) + len(deletes) == 1 and not (changes or depends):  # the usual case
            return self._file.home(inserts[0].queue) if inserts else task_home(deletes[0].id)
        queues = [part.queue for part in (*inserts, *changes) if part.queue]
        ids = [part.id for part in (*changes, *deletes, *depends)]
        return common_home([*map(self._file.home, queues), *map(task_home, ids)])

    def home_to_change(self, id_: str) -> str:
        """Return the shard of a task that is to be changed, or "" if all shards must be asked.

        Two shards may have the same id. So a task of this shard counts as the right one only if it was ever claimed,
        which is the usual case of a worker that finishes its task. ``task_claims`` counts a task's claims, and is None
        if this shard has no such task.
        """
        if ":" in id_ and (queue := _queue_of_key(id_)):  # the first test saves a call
            return self._file.home(queue)
        return self.seen.get(id_) or (self._file.own if self._own.task_claims(id_) else "")

    def home_to_read(self, id_: str) -> str:
        """Like ``home_to_change``, but a task of this shard need not have been claimed."""
        exists_here = not _queue_of_key(id_) and self._own.task_claims(id_) is not None
        return self.home_to_change(id_) or (self._file.own if exists_here else "")

    def remember(self, home: str, outcomes: Sequence[Any]) -> None:
        """Update the cache with the tasks in outcomes of the shard ``home``."""
        if home == self._file.own and not self.seen:
            return
        ids = [row.id for outcome in outcomes if type(outcome) in _WITH_TASKS for row in outcome[0]]
        if home == self._file.own:
            for id_ in self.seen.keys() & ids:  # another shard has used the same id
                del self.seen[id_]
        else:
            self.seen.update(dict.fromkeys(ids, home))
            if len(self.seen) > SEEN_MAX:
                self.seen = dict(islice(self.seen.items(), SEEN_MAX // 2, None))

    # --- asking other shards if necessary ---------------------------------------------------------

    async def locate(self, to_change: Collection[str], awaited: Collection[str] = ()) -> Located:
        """Find tasks by their ids. Raises a ``Refusal`` if two shards have an id, or a needed shard is unavailable."""
        known = {id_: self.home_to_read(id_) for id_ in awaited}
        known |= {id_: self.home_to_change(id_) for id_ in to_change}
        homes = {id_: home for id_, home in known.items() if home}
        ids = tuple(id_ for id_ in known if id_ not in homes)
        if not ids:
            return Located(homes, set())
        # Awaited tasks need a current answer from every shard, because a task would start early if one were overlooked.
        # Tasks to change do not, because the router tries every shard before it reports a task as missing.
        is_lenient = not awaited
        query = queries.Tasks("", "", ids, len(ids), omit_values=True)
        reads = {
            home: self._shard(home).read(query, stale=is_lenient) for home in self._file.shards
        }
        answers = await answers_of(reads, is_partial=is_lenient)
        for home, answer in answers.items():
            for id_, *_ in answer.value:
                other = homes.get(id_)
                homes[id_] = self._choose(id_, id_ in to_change, other, home) if other else home
        return Located(homes, set() if len(answers) == len(reads) else ids - homes.keys())

    def _choose(self, id_: str, will_change: bool, first: str, second: str) -> str:
        """Return which of two shards with the same id is meant, or refuse the request."""
        if _queue_of_key(
            id_
        ):  # while a word moves, both its shards can have a job with the same key
            if id_ in self.seen:
                meant = self.seen[id_]
            elif will_change and not self._own.task_claims(id_):
                meant = ""  # do not guess, because changing the wrong job would do harm
            else:
                meant = self._file.own
            if meant in (first, second):
                return meant
        why = f"the shards {first} and {second} both have a task {id_}"
        raise Refusal("invalid", f"{why}: choose ids that are unique in all shards")

    async def find_home(self, operation: Any) -> str:
        """Return the shard of an operation, or "" if its tasks are gone or undecided. Refuse it if it needs two."""
        parts, awaited = list(parts_of(operation)), awaited_by(operation)
        inserted = {part.id: part.owners(self._file) for part in parts if part.insert is not None}
        to_change = {part.id for part in parts if not part.name}
        homes, undecided = await self.locate(to_change - inserted.keys(), awaited - inserted.keys())
        # The shards that can execute each part: two while its word moves. Tasks that do not exist are left out.
        shards_of = {
            part: part.owners(self._file) if part.name else (homes[part.id],)
            for part in parts
            if part.name or part.id in homes
        }
        if undecided or not shards_of:
            return ""
        # The first part decides. While its word moves, it has two candidates: the new shard, and then the old one.
        # A shard that has an awaited task is preferred, because a task can wait only within its shard.
        candidates = next(iter(shards_of.values()))
        awaited_homes = {homes[id_] for id_ in awaited if id_ in homes}
        home = next((shard for shard in candidates if shard in awaited_homes), candidates[0])
        for id_ in awaited:  # one that is neither inserted nor found has ended already
            if id_ in inserted:
                _refuse_wait_elsewhere(home, id_, inserted[id_])
            elif id_ in homes:
                _refuse_wait_elsewhere(home, id_, [homes[id_]])
        _refuse_parts_elsewhere(home, shards_of)
        return home


def common_home(homes: Iterable[str]) -> str:
    """Return the shard on which all parts agree, or "" if they differ."""
    different = set(homes)
    return different.pop() if len(different) == 1 else ""


def _queue_of_key(id_: str) -> str:
    """Return the queue in the id of a job with a key; "" for any other id."""
    return next(queues_in(id_), "")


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
    inserts = [(part.insert, part.id) for part, _ in elsewhere if part.insert is not None]
    if len(inserts) < len(elsewhere):
        raise Refusal("invalid", why)
    failed = [out.FailedPart(out.INSERT, position, id_, out.SHARD) for position, id_ in inserts]
    raise refusal_of(out.Refused("dependency", why, tuple(failed)))
