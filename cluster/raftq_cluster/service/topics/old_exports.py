"""Read an export file, and refuse it if the relay would finish its tasks as messages without a subscriber.

That can happen to the queues of an export from before topics (``old_queues``), and to the messages of a shard that is
imported before the shard that has the subscriptions.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from raftq.wire.export_file import ExportHeader
from raftq.wire.names import is_topic, prefix_of
from raftq_cluster.backends.api import ReadResult
from raftq_cluster.core.outcomes import DocRow
from raftq_cluster.core.queries import Docs
from raftq_cluster.core.rules import TOPICS
from raftq_cluster.core.snapshots.snapshot import PREFIX, QUEUE, Record
from raftq_cluster.core.tables.store.prefixes import PrefixRow
from raftq_cluster.service.backup import IncomingFile
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics import stored
from raftq_cluster.service.topics.old_queues import check_import


class SubscriptionShard(NamedTuple):
    """The shard that has the subscriptions before the import, and a function that reads docs wherever they are."""

    name: str
    read: Callable[[Docs], Awaitable[ReadResult[list[DocRow]]]]


class CheckedFile(IncomingFile):
    """An ``IncomingFile`` whose ``parts`` also raises ``import_refused``. An import that pauses the queues is safe."""

    _is_at_risk = False

    def __init__(
        self, *arguments: Any, subscriptions: SubscriptionShard | None, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._subscriptions = subscriptions  # None without shards
        self._keeper = subscriptions.name if subscriptions else ""  # their shard after the import

    async def open(self) -> ExportHeader:
        header = await super().open()
        is_upgraded = header.log_format < TOPICS.log_format <= self._log_format
        self._is_at_risk = is_upgraded and not self.is_paused
        return header

    async def parts(self) -> AsyncIterator[list[Record]]:
        async for records in super().parts():
            if self._is_at_risk:
                check_import(records)
            if self._subscriptions is not None and not self.is_paused:
                await self._check_subscribed(records, self._subscriptions)
            yield records

    async def _check_subscribed(self, records: Sequence[Record], now: SubscriptionShard) -> None:
        for record in records:
            # The records of moved prefixes come before those of queues.
            if record[0] == PREFIX and record[1] == prefix_of(stored.NAMESPACE):
                self._keeper = PrefixRow(*record[1:]).owner
            elif record[0] == QUEUE and is_topic(record[1]) and self._keeper != self._shard:
                query = stored.docs_query(record[1], omit_values=True)
                if now.name != self._keeper or not (await now.read(query)).value:
                    raise Refusal(
                        "import_refused",
                        f"{record[1]} has messages, but no subscriber: import the shard {self._keeper} first, and then"
                        " repeat this import. If the topic never had a subscriber, add --paused",
                    )
