"""What the relay, the lanes and the janitor read and write in this node's shard."""

from collections.abc import Sequence
from typing import Final, Protocol

from raftq.wire.durations import HOUR_MS, MINUTE_MS
from raftq_cluster.backends.api import Backend, ReadResult
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified, NotDone, Outcome, Refused
from raftq_cluster.core.queries import Query, T
from raftq_cluster.core.rules import HELD_SUBSCRIPTIONS, TOPICS
from raftq_cluster.service.api import Shards
from raftq_cluster.service.consumer import Writer
from raftq_cluster.service.copy_checks import CopyChecks
from raftq_cluster.service.refusals import refusal_of
from raftq_cluster.service.topics import records, stored
from raftq_cluster.service.topics.delivery import CLAIMANT
from raftq_cluster.service.topics.subscribers import Subscribers

# A parked message is claimed again after this time. That is only a safety net, because its lanes deliver it.
PARK_MS: Final = HOUR_MS
# A node of raftq 0.2 has no lanes. While one may become the leader, the claim must come sooner.
_PARK_BEFORE_UPGRADE_MS: Final = 2 * MINUTE_MS


class RoutingService(Writer, Protocol):
    """What topics need from the service. With shards, it must be the one that routes requests."""

    shards: Shards | None
    copy_checks: CopyChecks

    async def read(self, query: Query[T]) -> ReadResult[T]: ...


class TopicStore:
    """The topics of this node's shard. All reads raise ``BackendError`` during an outage or an import."""

    def __init__(self, backend: Backend, service: RoutingService) -> None:
        self.backend = backend
        self.service = service
        self.now_ms = backend.now_ms

    def is_relaying(self) -> bool:
        """Return whether this node delivers messages. With PostgreSQL, all nodes do.

        Before log format 2, none does. An old node knows no topics, so their queues may be those of an old program.
        """
        status = self.backend.status()
        is_leader = status.ready and status.leader == status.node
        return is_leader and self.backend.load().log_format >= TOPICS.log_format

    def park_ms(self) -> int:
        """Return the delay of a message that is parked now."""
        is_upgraded = self.backend.load().log_format >= HELD_SUBSCRIPTIONS.log_format
        return PARK_MS if is_upgraded else _PARK_BEFORE_UPGRADE_MS

    async def read(self, query: Query[T]) -> T:
        """Answer a query from this node's own state."""
        return (await self.backend.read(query, stale=True)).value

    async def write(self, modifies: Sequence[op.Modify]) -> Sequence[Outcome]:
        """Submit modifications in order, and return their outcomes."""
        return (await self.service.run(modifies))[1] if modifies else ()

    async def write_docs(self, parts: op.DocParts) -> Outcome:
        """Submit one modification of docs."""
        (outcome,) = await self.write([op.Modify(None, CLAIMANT, more=op.More(docs=parts))])
        return outcome

    async def subscribers(self, topic: str) -> Subscribers:
        """Return the subscribers of a topic. They include all that were stored before the messages that are known.

        Raises:
            Refusal: its messages must wait.
        """
        query = stored.docs_query(topic)
        if self.service.shards is None:
            docs = await self.read(query)
        else:
            docs = (await self.service.read(query)).value
        now_ms = self.now_ms()
        subscriptions = stored.subscriptions_in(docs, now_ms)
        failure = await self._declare(topic, now_ms)
        if failure is not None and not subscriptions:  # the history would not have the messages
            raise refusal_of(failure)
        return Subscribers(subscriptions, self.service.copy_checks, now_ms)

    async def _declare(self, topic: str, now_ms: int) -> Refused | NotDone | None:
        """Insert or renew a topic's function record if that is due. Return the failure if it has none."""
        query = records.record_query(topic)
        found = await self.read(query)
        if (parts := records.declaration(topic, found[0] if found else None, now_ms)) is None:
            return None
        outcome = await self.write_docs(parts)
        found = await self.read(query)  # another node may have written it
        if isinstance(outcome, Modified) or found:
            return None
        assert isinstance(outcome, Refused | NotDone)
        return outcome
