"""Move queues to another shard while they are used: prevent duplicate inserts, copy settings, find leftovers.

A *word*, the first segment of a queue's name, is moving while the shards file names its old shard under ``was``. Claims
then go to both shards, and new tasks to the new one. But a client can retry an insert that the old shard has already
executed, and the nodes do not all reload the file at the same moment.

So a node first *closes* the insert in the old shard: it sends the request there with an added delete that always fails.
If the old shard knows the idempotency key, it returns its stored answer. Otherwise it stores the refusal under that
key, and so can never execute this insert. Only then does the node send the insert to the new shard.

Two things stay in the old shard for as long as the word is moving: all docs, and the tasks that have integer ids.

The router calls ``copy_settings`` and ``find_stray`` periodically, and warns the operator of a stray.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import INSERT, STORE_FULL, Outcome, Refused
from raftq_cluster.service.facade import Service
from raftq_cluster.shards.link import Link
from raftq_cluster.shards.parts import with_field
from raftq_cluster.shards.shard_file import ShardFile

NAMES_MAX: Final = 10_000  # the most queues, and the most namespaces, that one check reads
_MISSING_TASK: Final = op.Target(" ", 0)  # no task has this id, because ids have no spaces


def closing_copy(operation: Any) -> Any:
    """Return a copy of a modification that closes it: the copy fails, unless its key has a stored answer."""
    return with_field(operation, deletes=(*op.unwrap(operation).deletes, _MISSING_TASK))


def is_closed(outcome: Outcome) -> bool:
    """Return whether an outcome is the refusal of a ``closing_copy``, or a repetition of that refusal."""
    return any(part.id == _MISSING_TASK.id for part in getattr(outcome, "failed", ()))


def answer_from_old_shard(outcome: Outcome) -> Outcome | None:
    """Return the client's answer from the outcome of a ``closing_copy``, or None if the new shard must insert."""
    if not isinstance(outcome, Refused):  # the stored answer of an earlier attempt, or ``NotDone``
        return outcome
    if collisions := tuple([part for part in outcome.failed if part.part == INSERT]):
        # The old shard has tasks with these ids. Report only them, and not the added delete.
        return outcome._replace(failed=collisions)
    if outcome.code == STORE_FULL:
        # The old shard does not know the key, and has no room for keys. So the insert is not closed, but the old shard
        # refuses it too for as long as that lasts.
        return None
    return None if is_closed(outcome) else outcome


async def find_stray(service: Service, file: ShardFile) -> str:
    """Return a queue or namespace in this shard that no request can reach any more, or "" if there is none."""
    names: list[str] = []
    for query in (queries.Queues, queries.Namespaces):
        answer = await service.read(query((), (), NAMES_MAX), stale=True)
        names += [row.name for row in answer.value]
    return next((name for name in names if file.own not in file.owners(name)), "")


async def copy_settings(service: Service, file: ShardFile, links: Mapping[str, Link]) -> None:
    """Copy the missing settings of queues that are moving to this shard from their old shards."""
    for old in set(file.shards[file.own].was.values()):
        # Read our settings first. Otherwise a pattern that both shards delete between the two reads would be restored.
        ours = {row.pattern for row in (await service.read(queries.AllSettings())).value}
        theirs = (await links[old].read(queries.AllSettings())).value
        new = [row for row in theirs if row.pattern not in ours]
        if moved := [row for row in new if file.own in file.matching([row.pattern])]:
            # Failures can be ignored, because the next call finds these settings missing again.
            await service.run([row.operation(claimant="") for row in moved])
