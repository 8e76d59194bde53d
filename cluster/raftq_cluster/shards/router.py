"""Send each operation to the shard that owns its queues and tasks.

The router reaches this node's shard through its ``Service``, and each other shard through a ``Link``. It keeps one link
for each shard in the shards file.

Usually ``placement`` knows the shard at once, and ``submit`` only forwards the operation (the fast path). Any other
operation takes the slow path, ``_execute``, in an asyncio task of its own. There the router can ask other shards where
a task is, and can give one operation to several shards (see ``fan_out``).
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Coroutine, Sequence
from functools import partial
from typing import Any, Final

import structlog

from raftq_cluster.backends.api import UNKNOWN, Sink
from raftq_cluster.backends.raft.proposals.proposals import JoiningSink
from raftq_cluster.backends.sinks import discard_outcomes, submitted
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import NotDone, Outcome, Refused
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service
from raftq_cluster.shards import fan_out, prefix_moves
from raftq_cluster.shards.fan_out import IndexedOutcome
from raftq_cluster.shards.link import Connect, Link
from raftq_cluster.shards.placement import common_shard, find_shard, known_shards
from raftq_cluster.shards.routing_keys import parts_of, pattern_of
from raftq_cluster.shards.shard_file import ShardFile
from raftq_cluster.shards.task_locator import Locator
from raftq_cluster.shards.wire import refusal_as_outcome

# The outcome of an insert that reaches the old shard of a moving queue after an earlier attempt was fenced there (see
# ``prefix_moves``). It is unknown, because the new shard may have executed the insert.
MOVED: Final = NotDone(UNKNOWN, "this queue is moving to another shard: retry")

_log = structlog.get_logger(__name__)


class _Routed(list[op.Operation]):
    """Operations that all belong to ``shard``, so that ``submit`` need not find it again."""

    shard = ""


class Router:
    """Sends each operation to ``own``, the service of this node's shard, or through a link to another shard."""

    def __init__(self, own: Service, file: ShardFile, connect: Connect) -> None:
        self.file = file
        self._own = own
        self._connect = connect
        self.links: dict[str, Link] = {}
        self.locator = Locator(own, file, self.shard)
        self._reconciler = prefix_moves.Reconciler(own, file, self.links)
        self._tasks: set[asyncio.Task[None]] = set()
        file.on_change = self._apply_file
        self._apply_file()

    # --- the shards -------------------------------------------------------------------------------

    def _apply_file(self) -> None:
        for name in self.file.shards.keys() - self.links.keys() - {self.file.own}:
            self.links[name] = Link(name, self.file, self._connect)
        self.locator.seen.clear()
        # A queue may have moved to another shard. End the waiting claims, so that their clients retry and wait there.
        self.end_waits()
        self._reconciler.restart()

    async def stop(self) -> None:
        """Close the connections to all shards. Requests in flight there get an unknown outcome."""
        self._reconciler.stop()
        await asyncio.gather(*[link.stop() for link in self.links.values()])

    def shard(self, shard: str) -> Service | Link:
        """Return the service of a shard, or the link to it."""
        return self._own if shard == self.file.own else self.links[shard]

    def with_leader(self, shards: Collection[str]) -> Collection[str]:
        """Leave out the shards without a leader, which would respond only after seconds, unless none has one."""
        return [shard for shard in shards if self.shard(shard).status().leader] or shards

    def end_waits(self) -> None:
        """End the waits of this node's clients in all shards."""
        self._own.end_waits()
        for link in self.links.values():
            link.end_waits()

    def warnings(self) -> list[str]:
        """Return warnings about unreachable shards, and about data left here that belongs to another shard."""
        return self._reconciler.warnings() + [
            f"no node of the shard {name} can be reached, so its queues ({prefixes}) cannot be used here: {self.links[name].last_error}"
            for name, prefixes in self.file.owned().items()
            if name != self.file.own and not self.links[name].is_up
        ]

    # --- the fast path ----------------------------------------------------------------------------

    def sink_for(self, shard: str, sink: Sink) -> Sink:
        """Wrap a sink for the outcomes of ``shard``, to update the locator's cache and to report ``MOVED``."""

        def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
            self.locator.remember(shard, outcomes)
            if Refused in map(type, outcomes):
                outcomes = [MOVED if prefix_moves.is_fenced(item) else item for item in outcomes]
            sink(index, outcomes)

        return on_outcomes

    def split(
        self, operations: list[op.Operation], tags: list[Any], *, is_one_queue: bool = False
    ) -> list[tuple[list[op.Operation], list[Any]]]:
        """Group operations and their tags by shard (see ``service/api.py``). One without a known shard stays alone."""
        if shard := common_shard(
            known_shards(self.locator, operations[:1] if is_one_queue else operations)
        ):
            routed = _Routed(operations)
            routed.shard = shard
            return [(routed, tags)]
        groups = defaultdict[object, tuple[list[Any], list[Any]]](lambda: ([], []))
        for position, shard in enumerate(known_shards(self.locator, operations)):
            groups[shard or position][0].append(operations[position])
            groups[shard or position][1].append(tags[position])
        return list(groups.values())

    def submit(self, operations: Sequence[op.Operation], sink: Sink) -> None:
        """Submit each operation to its shard. ``sink`` gets all outcomes together."""
        if isinstance(operations, _Routed):
            self._submit_to(operations.shard, operations, sink)
            return
        shards = known_shards(self.locator, operations)
        if shard := common_shard(shards):
            self._submit_to(shard, operations, sink)
            return
        joining = JoiningSink(len(shards), sink)
        for position, (shard, operation) in enumerate(zip(shards, operations, strict=True)):
            if shard:
                self._submit_to(shard, [operation], joining.sink_of(position))
            else:
                self.spawn(self._execute_into(joining.sink_of(position), operation))

    def _submit_to(self, shard: str, operations: Sequence[op.Operation], sink: Sink) -> None:
        self.shard(shard).submit(operations, self.sink_for(shard, sink))

    # --- the slow path ----------------------------------------------------------------------------

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a task, and keep a reference to the task until it ends."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _execute_into(self, sink: Sink, operation: Any) -> None:
        """Execute an operation, and give ``sink`` its outcome. An error becomes an outcome too."""
        try:
            index, outcome = await self._execute(operation)
        except Refusal as refusal:
            index, outcome = 0, refusal_as_outcome(refusal)
        except Exception:  # noqa: BLE001 - a bug must not leave the client without a response
            _log.exception("an operation for the shards failed")
            index, outcome = 0, NotDone(UNKNOWN, "the node has an internal error")
        sink(index, [outcome])

    async def _execute(self, operation: Any) -> IndexedOutcome:
        """Execute an operation for which the fast path has found no single shard."""
        kind = op.unwrap(operation)[0]
        # These four kinds can concern several shards.
        if kind == op.CLAIM:
            claims = fan_out.claims_by_shard(operation, self.file)
            claims = {shard: claims[shard] for shard in self.with_leader(claims)}
            return await fan_out.claim(self.run_in, claims)
        if kind == op.RENEW:
            return await fan_out.renew(
                self.run_in, operation, await self._renewal_shards(operation)
            )
        if pattern := pattern_of(operation):  # a change of settings
            return await fan_out.change_settings(
                self.run_in, operation, self.file.matching([pattern])
            )
        if kind == op.FORGET:
            # Any shard may have the idempotency keys. If one misses this, it only keeps them until they expire.
            for link in self.links.values():
                link.submit([operation], discard_outcomes)
            return await self.run_in(self.file.own, operation)
        # Any other operation is atomic, so one shard must execute all of it.
        if shard := await find_shard(self.locator, operation):
            response = await self._fence_in_old_shards(shard, operation)
            return response or await self.run_in(shard, operation)
        leaders_first = dict.fromkeys([*self.with_leader(self.file.shards), *self.file.shards])
        return await fan_out.try_each(self.run_in, operation, leaders_first)

    async def _renewal_shards(self, renewal: Any) -> dict[str, str]:
        """Return the shard for each id in a renewal. Omit the tasks that may be in a shard that does not respond."""
        ids = [id_ for id_, _version in op.unwrap(renewal).targets]
        shards, undecided = await self.locator.locate(ids)
        # A task that no shard has goes to this node's shard, which reports it as lost.
        return {id_: shards.get(id_, self.file.own) for id_ in ids if id_ not in undecided}

    async def _fence_in_old_shards(self, shard: str, operation: Any) -> IndexedOutcome | None:
        """Fence inserts into moving queues, so that their old shards never execute them (see ``prefix_moves``).

        Return None if ``shard`` may now execute the operation. Otherwise return the outcome for the client: what an old
        shard has stored for an earlier attempt, or its refusal or failure.
        """
        queues = [part.name for part in parts_of(operation) if part.insert_position is not None]
        for old in {self.file.old_owner(queue) for queue in queues} - {shard}:
            # This bypasses ``sink_for``, which would turn the expected refusal into ``MOVED``.
            fencing = prefix_moves.fencing_copy(operation)
            index, (outcome,) = await submitted(self.shard(old).submit, [fencing])
            if (response := prefix_moves.outcome_from_old_shard(outcome)) is not None:
                return index, response
        return None

    async def run_in(self, shard: str, operation: op.Operation) -> IndexedOutcome:
        """Execute an operation in ``shard``."""
        index, (outcome,) = await submitted(partial(self._submit_to, shard), [operation])
        return index, outcome
