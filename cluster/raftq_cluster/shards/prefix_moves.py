"""Move a prefix to another shard online: prevent duplicate inserts, copy settings, and detect orphaned data.

A prefix is moving while the shards file names its old shard under ``was``. Claims
then go to both shards, and new tasks to the new one. But a client can retry an insert that the old shard has already
executed, and the nodes do not all reload the file at the same moment.

So the ``router`` first fences the insert in the old shard: it sends the request there with an added delete that
always fails. If the old shard knows the idempotency key, it replays the outcome. Otherwise it stores the refusal
under that key, and so can never execute this insert. Only then does the router send the insert to the new shard.

Docs, and tasks with integer ids, stay in the old shard while the prefix moves, because two shards cannot share them
(see ``Part.is_pinned``). ``Reconciler`` does the background work of a move: it copies settings and detects orphaned
data.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import INSERT, STORE_FULL, Outcome, Refused
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service
from raftq_cluster.shards.link import Link
from raftq_cluster.shards.routing_keys import with_field
from raftq_cluster.shards.shard_file import ShardFile

RECONCILE_S: Final = 60.0  # between two rounds of ``Reconciler``
RETRY_S: Final = 1.0  # the backoff after a failed round
MAX_NAMES: Final = 10_000  # the most queues, and the most namespaces, that one check reads
_MISSING_TASK: Final = op.Target(" ", 0)  # no task has this id, because ids have no spaces


def fencing_copy(operation: Any) -> Any:
    """Return a copy of a modification that fences it: the copy fails, unless its key has a stored outcome."""
    return with_field(operation, deletes=(*op.unwrap(operation).deletes, _MISSING_TASK))


def is_fenced(outcome: Outcome) -> bool:
    """Return whether an outcome is a refusal, new or replayed, that names the added delete of a ``fencing_copy``."""
    return any(part.id == _MISSING_TASK.id for part in getattr(outcome, "failed", ()))


def outcome_from_old_shard(outcome: Outcome) -> Outcome | None:
    """Return the client's outcome, given that of a ``fencing_copy``, or None if the new shard must insert."""
    if not isinstance(outcome, Refused):  # the replay of an earlier attempt, or ``NotDone``
        return outcome
    if collisions := tuple([part for part in outcome.failed if part.part == INSERT]):
        # The old shard has tasks with these ids. Report only them, and not the added delete.
        return outcome._replace(failed=collisions)
    if outcome.code == STORE_FULL:
        # The old shard does not know the key, and has no capacity for keys. So the insert is not fenced, but the old
        # shard refuses it too while it is full. Afterwards, a retry through a node with the old file can create a
        # duplicate.
        return None
    return None if is_fenced(outcome) else outcome


class Reconciler:
    """Periodically copies the settings of queues that move to this shard, and checks for orphaned data."""

    def __init__(self, service: Service, file: ShardFile, links: Mapping[str, Link]) -> None:
        self._service, self._file, self._links = service, file, links
        self._orphan = ""  # the last result of ``find_orphan``
        self._task: asyncio.Task[None] | None = None

    def restart(self) -> None:
        """Begin a round now."""
        self.stop()
        self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        """Run no more rounds."""
        if self._task is not None:
            self._task.cancel()

    def warnings(self) -> list[str]:
        """Return a warning if this shard has data that belongs to another."""
        why = f"is still in the shard {self._file.own} and belongs to another, so its tasks and docs are unreachable"
        return [f"{self._orphan} {why}"] if self._orphan else []

    async def _run(self) -> None:
        while True:
            try:
                self._orphan = await find_orphan(self._service, self._file)
                await copy_settings(self._service, self._file, self._links)
                await asyncio.sleep(RECONCILE_S)
            except Refusal:
                await asyncio.sleep(RETRY_S)


async def find_orphan(service: Service, file: ShardFile) -> str:
    """Return a queue or namespace in this shard that no request can reach any more, or "" if none is found."""
    names: list[str] = []
    for query in (queries.Queues, queries.Namespaces):
        response = await service.read(query((), (), MAX_NAMES), stale=True)
        names += [row.name for row in response.value]
    return next((name for name in names if file.own not in file.owners(name)), "")


async def copy_settings(service: Service, file: ShardFile, links: Mapping[str, Link]) -> None:
    """Copy from the old shards each setting that this shard lacks and whose pattern can match one of its queues."""
    for old in set(file.shards[file.own].was.values()):
        # Read our settings first. Otherwise a pattern that both shards delete between the two reads would be restored.
        # If a deletion has reached this shard but not yet the old one, the setting is restored: delete it again.
        ours = {row.pattern for row in (await service.read(queries.AllSettings())).value}
        theirs = (await links[old].read(queries.AllSettings())).value
        new = [row for row in theirs if row.pattern not in ours]
        if moved := [row for row in new if file.own in file.matching([row.pattern])]:
            # Failures can be ignored, because the next call finds these settings missing again.
            await service.run([row.operation(claimant="") for row in moved])
