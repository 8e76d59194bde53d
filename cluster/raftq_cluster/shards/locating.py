"""Find the *home* of an operation: the shard that must execute it. Refuse an operation that would need two.

The home of a queue or namespace follows from its name (see ``shard_file``). But a request to change a task names only
an id. The locator finds that task in the first of these ways that succeeds:

1. The id can contain the queue. A job that was enqueued with a key has such an id: ``/shop/send_mail:welcome-7``.
2. The cache ``seen`` has the tasks that other shards have returned to this node, for example for a claim.
3. This node's state has the tasks of its own shard, so these need no cache.
4. All shards are asked.

``Locator.homes`` is the fast path, which stops before step 4. If it finds no home, the router calls ``find_home``. While
a word *moves* to another shard (see ``moving``), its queues have two possible homes, and only ``find_home`` chooses.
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

    # --- the fast path ----------------------------------------------------------------------------

    def homes(self, operations: Iterable[Any]) -> list[str]:
        """Return the home of each operation, or "" if it names an unknown task, a moving queue or several shards."""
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

        Clients choose ids, so another shard can have a different task with the same id. Only asking all shards reveals
        that, which is too slow for the usual case: a worker finishes the task that it has claimed. So the locator
        assumes that this is the case if it has seen the task in another shard, or if the task here was ever claimed.
        """
        if ":" in id_ and (queue := _queue_in(id_)):  # the first test saves a call
            return self._file.home(queue)
        # ``task_claims`` is how often this shard's task was claimed, or None if there is no such task.
        return self.seen.get(id_) or (self._file.own if self._own.task_claims(id_) else "")

    def home_to_read(self, id_: str) -> str:
        """Like ``home_to_change``, but any task of this shard counts, because reading the wrong one changes nothing."""
        exists_here = not _queue_in(id_) and self._own.task_claims(id_) is not None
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

    # --- the slow path ----------------------------------------------------------------------------

    async def locate(self, to_change: Collection[str], awaited: Collection[str] = ()) -> Located:
        """Find the tasks that an operation changes, and those that it makes other tasks wait for (``after``).

        Without ``awaited``, shards that cannot answer are skipped, and the others may answer from a stale state. With
        it, every shard must give a current answer, because a task would start early if an awaited one were overlooked.

        Raises:
            Refusal: two shards have the same id, or a shard whose answer is needed is unavailable.
        """
        known = {id_: self.home_to_read(id_) for id_ in awaited}
        known |= {id_: self.home_to_change(id_) for id_ in to_change}
        homes = {id_: home for id_, home in known.items() if home}
        sought = tuple(id_ for id_ in known if id_ not in homes)
        if not sought:
            return Located(homes, set())
        query = queries.Tasks("", "", sought, len(sought), omit_values=True)
        reads = {
            name: self._shard(name).read(query, stale=not awaited) for name in self._file.shards
        }
        answers = await answers_of(reads, is_partial=not awaited)
        for shard, answer in answers.items():
            for id_, *_ in answer.value:
                if id_ in homes:
                    homes[id_] = self._choose(id_, homes[id_], shard, will_change=id_ in to_change)
                else:
                    homes[id_] = shard
        all_answered = len(answers) == len(reads)
        return Located(homes, set() if all_answered else set(sought).difference(homes))

    def _choose(self, id_: str, first: str, second: str, *, will_change: bool) -> str:
        """Return which of two shards that have the same id is meant, or refuse the request.

        An id that contains its queue can rightly be in both shards while that queue moves. Then the guess is that of
        ``home_to_change``, or of ``home_to_read`` if the task is only awaited. Any other id is the client's mistake.
        """
        if _queue_in(id_):
            can_be_own = not will_change or self._own.task_claims(id_)
            guess = self.seen.get(id_) or (self._file.own if can_be_own else "")
            if guess in (first, second):
                return guess
        why = f"the shards {first} and {second} both have a task {id_}"
        raise Refusal("invalid", f"{why}: choose ids that are unique in all shards")

    async def find_home(self, operation: Any) -> str:
        """Return the home of an atomic operation. Raises a ``Refusal`` if it needs two shards, or as ``locate`` does.

        Return "" if nothing that it names was found, or if one of its tasks may be in a shard that did not answer. The
        router then tries the operation in each shard.
        """
        parts, awaited = parts_of(operation), awaited_by(operation)
        inserts = [part for part in parts if part.insert_position is not None]
        inserted = {part.id: part.owners(self._file) for part in inserts}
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


def _queue_in(id_: str) -> str:
    """Return the queue that an id contains, or "": ``/shop/send_mail`` for ``/shop/send_mail:welcome-7``."""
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
    inserts = [
        (part.insert_position, part.id) for part, _ in elsewhere if part.insert_position is not None
    ]
    if len(inserts) < len(elsewhere):
        raise Refusal("invalid", why)
    failed = [out.FailedPart(out.INSERT, position, id_, out.SHARD) for position, id_ in inserts]
    raise refusal_of(out.Refused("dependency", why, tuple(failed)))
