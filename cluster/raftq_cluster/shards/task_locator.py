"""Find the shard that has a task, when a request names only the task's id.

Querying all shards (``locate``) always works, but is too slow for the usual request, in which a worker finishes the
task that it has just claimed. So ``shard_to_change`` and ``shard_to_read`` first try three things that need no request:

1. The id can contain the queue, and the shards file gives a queue's shard. A job that was enqueued with a key has such
   an id: ``/shop/send_mail:welcome-7``. This fails while the queue moves between two shards (see ``prefix_moves``).
2. The cache ``seen`` has the tasks that other shards have returned to this node, for example for a claim.
3. The task can be in this node's own state.

Steps 2 and 3 are guesses, because clients choose ids, and so two shards can have different tasks with the same id. Only
``locate`` notices that. To keep a change from hitting the wrong task, step 3 counts for a change only if the task was
ever claimed, as a worker's task was.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from raftq_cluster.core import outcomes as out
from raftq_cluster.core import queries
from raftq_cluster.core.handlers.named_ids import queues_in
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service
from raftq_cluster.shards.link import Link
from raftq_cluster.shards.scatter_gather import gather_responses
from raftq_cluster.shards.shard_file import ShardFile

MAX_SEEN: Final = 100_000  # tasks in the cache; when it is full, the older half is dropped
# Outcomes with tasks in the first field.
_WITH_TASKS: Final = frozenset({out.Claimed, out.ClaimReplayed, out.Modified, out.Transacted})


class Located(NamedTuple):
    """The result of a search for tasks. A task that is in neither field does not exist."""

    task_shards: dict[str, str]  # id -> shard, for the tasks that were found
    undecided: set[str]  # the ids that were not found while a shard was unavailable


class Locator:
    """Finds tasks. ``own`` is the service of this node's shard, and ``shard`` returns a service or link by name."""

    def __init__(
        self, own: Service, file: ShardFile, shard: Callable[[str], Service | Link]
    ) -> None:
        self.seen: dict[str, str] = {}  # id of a task -> the other shard where it was seen last
        self.file = file
        self._own, self._shard = own, shard

    def shard_to_change(self, id_: str) -> str:
        """Return the shard of a task that is to be changed, or "" if all shards must be queried."""
        if ":" in id_ and (queue := _queue_in(id_)):  # the first test saves a call
            return self.file.sole_owner(queue)
        # ``task_claims`` is how often this shard's task was claimed, or None if there is no such task.
        return self.seen.get(id_) or (self.file.own if self._own.task_claims(id_) else "")

    def shard_to_read(self, id_: str) -> str:
        """Return the shard of a task that is only read or waited for, or "" if all shards must be queried."""
        if queue := _queue_in(id_):
            return self.file.sole_owner(queue)
        exists_here = self._own.task_claims(id_) is not None
        return self.seen.get(id_) or (self.file.own if exists_here else "")

    def remember(self, shard: str, outcomes: Sequence[Any]) -> None:
        """Update the cache with the tasks in outcomes from ``shard``."""
        if shard == self.file.own and not self.seen:
            return
        ids = [row.id for outcome in outcomes if type(outcome) in _WITH_TASKS for row in outcome[0]]
        if shard == self.file.own:
            for id_ in self.seen.keys() & ids:  # another shard has used the same id
                del self.seen[id_]
        else:
            self.seen.update(dict.fromkeys(ids, shard))
            if len(self.seen) > MAX_SEEN:
                self.seen = dict(islice(self.seen.items(), MAX_SEEN // 2, None))

    async def locate(self, to_change: Collection[str], awaited: Collection[str] = ()) -> Located:
        """Find the tasks that an operation changes, and those that it makes other tasks wait for (``after``).

        Raises:
            Refusal: two shards have the same id, or a shard that is needed is unavailable.
        """
        guesses = {id_: self.shard_to_read(id_) for id_ in awaited}
        guesses |= {id_: self.shard_to_change(id_) for id_ in to_change}
        task_shards = {id_: shard for id_, shard in guesses.items() if shard}
        sought = tuple(id_ for id_ in guesses if id_ not in task_shards)
        if not sought:
            return Located(task_shards, set())
        # An awaited task that is overlooked counts as ended, and its dependent would start early.
        is_lax = not awaited
        found, all_responded = await self._query_all_shards(sought, stale=is_lax, is_partial=is_lax)
        missing = tuple(id_ for id_ in sought if id_ not in found)
        if missing and all_responded and is_lax:
            # A stale state can lack a new task, whose worker would consider it lost. So read the current state,
            # unless a shard has no leader: waiting for one would hold up the renewal of the other tasks.
            all_responded = all(self._shard(name).status().leader for name in self.file.shards)
            if all_responded:
                new, all_responded = await self._query_all_shards(
                    missing, stale=False, is_partial=True
                )
                found |= new
        for id_, shards in found.items():
            task_shards[id_] = self._choose(id_, shards, will_change=id_ in to_change)
        return Located(task_shards, set() if all_responded else set(sought).difference(found))

    async def _query_all_shards(
        self, ids: tuple[str, ...], *, stale: bool, is_partial: bool
    ) -> tuple[dict[str, list[str]], bool]:
        """Return the shards that have each id, and whether all shards have responded.

        With ``is_partial``, shards that are unavailable are skipped. Otherwise their refusal is raised.
        """
        query = queries.Tasks("", "", ids, len(ids), omit_values=True)
        reads = {name: self._shard(name).read(query, stale=stale) for name in self.file.shards}
        responses = await gather_responses(reads, is_partial=is_partial)
        found = defaultdict[str, list[str]](list)
        for shard, response in responses.items():
            for id_, *_ in response.value:
                found[id_].append(shard)
        return found, len(responses) == len(reads)

    def _choose(self, id_: str, shards: Sequence[str], *, will_change: bool) -> str:
        """Return which of the shards that have a task with this id is meant, or refuse the request."""
        if len(shards) == 1:
            return shards[0]
        # While a queue moves, a job with a key can be in both of its shards through no fault of the client. So guess
        # as in steps 2 and 3: the shard where it was seen last, or else this one.
        if _queue_in(id_):
            was_claimed_here = bool(self._own.task_claims(id_))
            own_counts = was_claimed_here or not will_change
            guess = self.seen.get(id_) or (self.file.own if own_counts else "")
            if guess in shards:
                return guess
        why = f"the shards {shards[0]} and {shards[1]} both have a task {id_}"
        raise Refusal("invalid", f"{why}: choose ids that are unique in all shards")


def _queue_in(id_: str) -> str:
    """Return the queue that an id contains, or "": ``/shop/send_mail`` for ``/shop/send_mail:welcome-7``."""
    return next(queues_in(id_), "")
