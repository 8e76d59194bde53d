"""Move queues to another shard while they are used: prevent duplicate inserts, and deal with what stays behind.

A *word*, the first segment of a queue's name, is moving while the shards file names its old shard under ``was``. Claims
then go to both shards, and new tasks to the new one. But a client can retry an insert that the old shard has already
executed, and the nodes do not all reload the file at the same moment.

So a node first *closes* the insert in the old shard: it sends the request there with an added delete that always fails.
If the old shard knows the idempotency key, it returns its stored answer. Otherwise it stores the refusal under that
key, and so can never execute this insert. Only then does the node send the insert to the new shard.

Docs and tasks with integer ids stay in the old shard for as long as the word is moving.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import INSERT, STORE_FULL, NotDone, Outcome, Refused
from raftq_cluster.service.facade import Service
from raftq_cluster.shards.link import Link
from raftq_cluster.shards.parts import with_field
from raftq_cluster.shards.shard_file import ShardFile

NAMES_MAX: Final = 10_000  # the most queues, and the most namespaces, that one check reads
_MISSING_TASK: Final = op.Target(" ", 0)  # no task has this id, because ids have no spaces
# The outcome if a node that still has the old file retries an insert that another node has closed. The new shard may
# have executed it.
MOVED: Final = NotDone("outcome_unknown", "this queue moves to another shard: ask again")


def closed(operation: Any) -> Any:
    """Return a copy of a modification that always fails, unless the shard has a stored answer for its key."""
    return with_field(operation, deletes=(*op.unwrap(operation).deletes, _MISSING_TASK))


def is_closed(outcome: Outcome) -> bool:
    """Return whether an outcome is the refusal of a closed insert."""
    return any(part.id == _MISSING_TASK.id for part in getattr(outcome, "failed", ()))


def first_answer(outcome: Outcome) -> Outcome | None:
    """Return the client's answer from the outcome of a closed insert, or None if the new shard must execute it."""
    if not isinstance(outcome, Refused):
        return outcome
    collisions = tuple([part for part in outcome.failed if part.part == INSERT])
    if collisions:
        return outcome._replace(failed=collisions)
    return None if is_closed(outcome) or outcome.code == STORE_FULL else outcome


async def find_stray(own: Service, file: ShardFile) -> str:
    """Return a queue or namespace in this shard that no request can reach any more, or "" if there is none."""
    names: list[str] = []
    for query in (queries.Queues, queries.Namespaces):
        answer = await own.read(query((), (), NAMES_MAX), stale=True)
        names += [row.name for row in answer.value]
    return next((name for name in names if file.own not in file.owners(name)), "")


async def copy_settings(own: Service, file: ShardFile, links: Mapping[str, Link]) -> None:
    """Copy the missing settings of queues that are moving to this shard from their old shards."""
    for old in set(file.shards[file.own].was.values()):
        # Read our settings first. Otherwise a pattern that both shards delete between the two reads would be restored.
        ours = {row.pattern for row in (await own.read(queries.AllSettings())).value}
        theirs = (await links[old].read(queries.AllSettings())).value
        new = [row for row in theirs if row.pattern not in ours]
        if moved := [row for row in new if file.own in file.matching([row.pattern])]:
            await own.run([row.operation("") for row in moved])
