"""Define on which shards each kind of request (verb) runs, and how the shards' replies are merged. No I/O.

Every ``AsyncVerb`` has a routing rule, ``LOCAL`` or a ``Forward``, which ``shards/verb_router.py`` applies. Each merge
function is named after its verb, and copies any field that it does not merge from the first reply. Each queue is in
exactly one shard, so most lists only need to be concatenated, sorted and cut by ``_cut``.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import Any, Final, TypeAlias

from msgspec import UNSET
from msgspec.structs import replace

from raftq.wire.documents import TasksReply, TasksRequest
from raftq.wire.events import SeriesReply
from raftq.wire.history import DeleteReply, SearchReply, SearchRequest, StatsReply
from raftq.wire.queue_settings import SettingsReply
from raftq.wire.queues import QueuesReply, QueuesRequest, QueuesTotal
from raftq_cluster.apis.diagnostics.problems import urgency
from raftq_cluster.service.history import add_periods

Merge: TypeAlias = Callable[[Any, Sequence[Any]], Any]
"""Takes the request and the replies of several shards, and returns one reply."""

# How fields are merged: those in ``_EARLIEST`` take the minimum, and those in ``_TOTALS`` and ``_SERIES`` are added up.
_EARLIEST: Final = ("oldest_ready_at", "claimable_since")
_TOTALS: Final = [
    name for name in QueuesTotal.__struct_fields__ if name not in (*_EARLIEST, "index")
]
_SERIES: Final = ("inserted", "claimed", "done", "retried", "failed")


class Local:
    """The routing rule for a request that runs on the node that received it.

    Such a request either concerns that node's own shard, or is made of other requests that are routed separately.
    """


LOCAL: Final = Local()


@dataclass(frozen=True, kw_only=True, slots=True)
class Forward:
    """The routing rule for a request that is forwarded to the shards that can have its data.

    ``by_queue`` and ``by_id`` are names of request fields. If the request sets such a field, its value selects one
    shard. Otherwise the request goes to the shards that its fields ``exact`` and ``prefix`` select, or to all shards.
    """

    local_with: tuple[str, ...] = ()
    """Names of request fields. A request that sets any of them runs on the receiving node, and is not forwarded."""
    by_queue: str = ""
    """The field of the request that names a queue or a namespace."""
    by_path: str = ""
    """The field of the request that holds a path (an app or a function), as an alternative to a queue."""
    with_queue: str = ""
    """The field of the request that names a second queue, which must be in the same shard."""
    by_id: str = ""
    """The field of the request that names a task."""
    merge: Merge | None = None
    """The function that merges the shards' replies. None if the verb concerns one item, so only one shard replies."""
    lists_data: bool = False
    """Whether the verb lists stored data. Such a list can miss queues that move between shards while it is read."""
    reads_history: bool = False
    """Whether the verb reads the job history.

    When a queue moves to another shard, its existing history stays in the old shard. So a request for the history of a
    moved queue goes to all shards.
    """
    may_be_partial: bool = False
    """Whether the reply may omit unreachable shards.

    This is off for most verbs, because a program would mistake a partial result for a complete one.
    """
    writes: bool = False
    """Whether the verb changes data.

    If such a request gets a retryable error from one shard, other shards may already have applied it. So the client is
    told that the outcome is unknown.
    """
    follows_log: bool = False
    """Whether the request has a cursor in one shard's log. If so, only the first matching shard is asked."""


def _cut(replies: Sequence[Any], field: str, items: list[Any], limit: int | None) -> Any:
    """Return the first reply with up to ``limit`` items. There are ``more`` if any shard or this merge has cut."""
    merged = replace(replies[0], **{field: items[:limit]})
    if limit is not None and (len(items) > limit or any(reply.more for reply in replies)):
        merged.more = True
    return merged


def _joined(field: str, sort_key: Callable[[Any], Any]) -> Merge:
    def merge(request: Any, replies: Sequence[Any]) -> Any:
        items = sorted(chain(*[getattr(reply, field) for reply in replies]), key=sort_key)
        return _cut(replies, field, items, getattr(request, "limit", None))

    return merge


_by_name: Final = attrgetter("name")
namespaces: Final = _joined("namespaces", _by_name)
durations: Final = _joined("queues", _by_name)
failures: Final = _joined("failures", lambda failure: -failure.tasks)
problems: Final = _joined("problems", urgency)
workers: Final = _joined("workers", lambda worker: -worker.last_seen_at)


def in_order_of(ids: Sequence[str], lists: Iterable[Iterable[Any]]) -> list[Any]:
    """Concatenate lists of tasks. If ``ids`` is not empty, sort the tasks in the order of ``ids``."""
    if not ids:
        return list(chain(*lists))
    positions = {id_: position for position, id_ in enumerate(ids)}
    return sorted(chain(*lists), key=lambda task: positions[task.id])


def tasks(request: TasksRequest, replies: Sequence[TasksReply]) -> TasksReply:
    """Merge lists of tasks."""
    found = in_order_of(request.id or (), [reply.tasks for reply in replies])
    is_paged = bool(request.cursor)  # even the first page has a cursor, namely "0"
    # Do not truncate a paged result to the limit. The shard's cursor points past all its tasks, so the next page would
    # skip the dropped tasks.
    limit = None if is_paged or request.id else request.limit
    # Use the first cursor found, because at most one shard returns a cursor. For a lookup by ids, no shard does. For a
    # listing of a task's dependents, only that task's shard does, because all dependents are stored there.
    cursor = next((reply.next for reply in replies if reply.next), UNSET)
    merged: TasksReply = _cut(replies, "tasks", found, limit)
    return replace(merged, next=cursor)


def queues(request: QueuesRequest, replies: Sequence[QueuesReply]) -> QueuesReply:
    """Merge lists of queues, and add up their totals."""
    found = sorted(chain(*[reply.queues for reply in replies]), key=_by_name)
    total = replies[0].total
    if request.sort == "tasks":  # the largest queues come first, and the reply has a total
        found.sort(key=lambda queue: -queue.tasks)
        totals: list[Any] = [reply.total for reply in replies]
        sums = {name: sum(getattr(total, name) for total in totals) for name in _TOTALS}
        times = {
            name: min(filter(None, [getattr(total, name) for total in totals]), default=None)
            for name in _EARLIEST
        }
        total = replace(totals[0], **sums, **times)
    merged: QueuesReply = _cut(replies, "queues", found, request.limit)
    return replace(merged, total=total)


def settings(_request: Any, replies: Sequence[SettingsReply]) -> SettingsReply:
    """Merge lists of settings. A pattern such as ``*`` is set in each shard, and is listed once."""
    by_pattern = {item.pattern: item for reply in replies for item in reply.settings}
    return replace(replies[0], settings=[by_pattern[key] for key in sorted(by_pattern)])


def series(_request: Any, replies: Sequence[SeriesReply]) -> SeriesReply:
    """Merge the shards' time series of event counts, by adding up the counts for each time step."""
    lists = {name: [getattr(reply, name) for reply in replies] for name in _SERIES}
    return replace(
        replies[0], **{name: list(map(sum, zip(*lists[name], strict=True))) for name in _SERIES}
    )


def delete_history(_request: Any, replies: Sequence[DeleteReply]) -> DeleteReply:
    """Add up the numbers of deleted records."""
    return replace(replies[0], deleted=sum(reply.deleted for reply in replies))


def history_stats(_request: Any, replies: Sequence[StatsReply]) -> StatsReply:
    """Merge the shards' history statistics, by adding up the periods that begin at the same time."""
    periods = add_periods(chain(*[reply.periods for reply in replies]))
    return replace(
        replies[0], periods=periods, gaps=[gap for reply in replies for gap in reply.gaps]
    )


def search_history(request: SearchRequest, replies: Sequence[SearchReply]) -> SearchReply:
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
