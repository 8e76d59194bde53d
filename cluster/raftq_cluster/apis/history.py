"""The verbs of ``client.history``."""

from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

from msgspec.structs import replace

from raftq.wire import history
from raftq.wire.history import DeleteReply, SearchReply, SearchRequest, StatsReply
from raftq_cluster.apis.kinds import AsyncVerb, Result, Verb
from raftq_cluster.apis.shard_rules import Forward
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.history import add_periods


async def _search_history(service: ServiceApi, document: history.SearchRequest) -> Result:
    reply = await service.history().search(document)
    return service.status().index, reply


async def _history_stats(service: ServiceApi, document: history.StatsRequest) -> Result:
    reply = await service.history().statistics(document)
    return service.status().index, reply


async def _delete_history(service: ServiceApi, document: history.DeleteRequest) -> Result:
    reply = await service.history().delete(document, service.new_id())
    return service.status().index, reply


def _merge_delete_history(_request: Any, replies: Sequence[DeleteReply]) -> DeleteReply:
    """Add up the numbers of deleted records."""
    return replace(replies[0], deleted=sum(reply.deleted for reply in replies))


def _merge_history_stats(_request: Any, replies: Sequence[StatsReply]) -> StatsReply:
    """Merge the shards' history statistics, by adding up the periods that begin at the same time."""
    periods = add_periods(chain(*[reply.periods for reply in replies]))
    return replace(
        replies[0], periods=periods, gaps=[gap for reply in replies for gap in reply.gaps]
    )


def _merge_search_history(request: SearchRequest, replies: Sequence[SearchReply]) -> SearchReply:
    """Merge pages of the history, newest first.

    Each shard has returned records only back to its ``next`` cursor. So the merged page stops at the newest of these
    cursors. Beyond that point, some shard's records could be missing.
    """

    def order(cursor: str) -> list[int]:
        return [int(part) for part in cursor.split("-", 1) if part]

    cursor = max((reply.next for reply in replies), key=order)
    records = [
        record
        for reply in replies
        for record in reply.records
        if order(record.cursor) >= order(cursor)
    ]
    records.sort(key=lambda record: order(record.cursor), reverse=True)
    if len(records) > request.limit:
        cursor = records[request.limit - 1].cursor
    # Records from different shards can have the same cursor. The next page starts after ``cursor``, and would skip any
    # record with that cursor. So keep all such records on this page, even if that exceeds ``request.limit``.
    records = [record for record in records if order(record.cursor) >= order(cursor)]
    gaps = [gap for reply in replies for gap in reply.gaps]
    attempts = sorted(
        chain(*[reply.attempts for reply in replies]), key=lambda attempt: attempt.ended
    )
    return replace(replies[0], records=records, gaps=gaps, next=cursor, attempts=attempts)


# These verbs always go to all shards. When a queue moves to another shard, its earlier records stay in the old one.
VERBS: Final[tuple[Verb, ...]] = (
    AsyncVerb("search_history", _search_history, Forward(merge=_merge_search_history)),
    AsyncVerb("history_stats", _history_stats, Forward(merge=_merge_history_stats)),
    AsyncVerb("delete_history", _delete_history, Forward(merge=_merge_delete_history, writes=True)),
)
