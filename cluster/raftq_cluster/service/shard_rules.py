"""Say in which shards a verb runs, and how their replies become one. Pure.

Every async verb has a rule, ``LOCAL`` or a ``Forward``, which ``shards/verb_router.py`` carries out. The functions that
merge replies are named after their verbs. They take the fields that they do not mention from the first reply. Each
queue is in one shard, so most lists are only joined and sorted.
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
from raftq_cluster.service.diagnostics.problems import urgency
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
    """The verb runs on the node that has received it: it is about that node's shard, or is built on other verbs."""


LOCAL: Final = Local()


@dataclass(frozen=True, kw_only=True, slots=True)
class Forward:
    """The verb runs in the shards that can have its data.

    That is one shard if the request has a value in the field ``by_queue`` or ``by_id``. Otherwise it is all shards, or
    those that the request's fields ``exact`` and ``prefix`` select.
    """

    local_with: tuple[str, ...] = ()
    """If the request sets any of these fields, the verb runs as ``LOCAL`` instead."""
    by_queue: str = ""
    """The field of the request that names a queue or a namespace."""
    by_path: str = ""
    """The field of the request that can name an app or a function instead of ``by_queue``."""
    with_queue: str = ""
    """The field of the request that names a second queue, which must be in the same shard."""
    by_id: str = ""
    """The field of the request that names a task."""
    merge: Merge | None = None
    """Merges the replies of several shards. None for a verb about one item, which only its own shard answers."""
    lists_data: bool = False
    """Whether the verb lists stored data, so that a prefix that moves meanwhile could make the reply incomplete."""
    reads_history: bool = False
    """Whether the verb reads the job history.

    If so, ``by_queue`` is ignored for a prefix that has moved, because records stay in the shard that wrote them.
    """
    may_be_partial: bool = False
    """Whether the reply may omit unreachable shards.

    This is off for most verbs, because a program would mistake a partial result for a complete one.
    """
    writes: bool = False
    """Whether the verb changes something, so that the failure of one shard makes the outcome unknown."""
    follows_log: bool = False
    """Whether the request has a cursor in one shard's log. If so, only the first matching shard is asked."""


def _joined(field: str, sort_key: Callable[[Any], Any]) -> Merge:
    def merge(request: Any, replies: Sequence[Any]) -> Any:
        items = sorted(chain(*[getattr(reply, field) for reply in replies]), key=sort_key)
        return replace(replies[0], **{field: items[: getattr(request, "limit", None)]})

    return merge


_by_name: Final = attrgetter("name")
namespaces: Final = _joined("namespaces", _by_name)
durations: Final = _joined("queues", _by_name)
failures: Final = _joined("failures", lambda failure: -failure.tasks)
problems: Final = _joined("problems", urgency)
workers: Final = _joined("workers", lambda worker: -worker.last_seen_at)


def in_order_of(ids: Sequence[str], lists: Iterable[Iterable[Any]]) -> list[Any]:
    """Join lists of tasks. If the request has named ``ids``, the tasks get that order."""
    if not ids:
        return list(chain(*lists))
    positions = {id_: position for position, id_ in enumerate(ids)}
    return sorted(chain(*lists), key=lambda task: positions[task.id])


def tasks(request: TasksRequest, replies: Sequence[TasksReply]) -> TasksReply:
    """Merge lists of tasks."""
    found = in_order_of(request.id or (), [reply.tasks for reply in replies])
    is_paged = bool(request.cursor)  # a client asks for the first page with the cursor "0"
    # A page can exceed the limit. If it were cut, the next page would skip the dropped tasks.
    limit = None if is_paged else request.limit
    # At most one reply has a cursor: a request by ids has no pages, and the tasks that wait for one task are all in
    # that task's shard.
    cursor = next((reply.next for reply in replies if reply.next), UNSET)
    return replace(replies[0], tasks=found[:limit], next=cursor)


def queues(request: QueuesRequest, replies: Sequence[QueuesReply]) -> QueuesReply:
    """Merge lists of queues, and add up their totals."""
    merged = replies[0]
    found = sorted(chain(*[reply.queues for reply in replies]), key=_by_name)
    if request.sort == "tasks":  # the largest queues come first, and the reply has a total
        found.sort(key=lambda queue: -queue.tasks)
        totals: list[Any] = [reply.total for reply in replies]
        sums = {name: sum(getattr(total, name) for total in totals) for name in _TOTALS}
        times = {
            name: min(filter(None, [getattr(total, name) for total in totals]), default=None)
            for name in _EARLIEST
        }
        merged = replace(merged, total=replace(totals[0], **sums, **times))
    return replace(merged, queues=found[: request.limit])


def settings(_request: Any, replies: Sequence[SettingsReply]) -> SettingsReply:
    """Merge lists of settings. A pattern such as ``*`` is set in each shard, and is listed once."""
    by_pattern = {item.pattern: item for reply in replies for item in reply.settings}
    return replace(replies[0], settings=[by_pattern[key] for key in sorted(by_pattern)])


def series(_request: Any, replies: Sequence[SeriesReply]) -> SeriesReply:
    """Add up each list of the replies, item by item."""
    lists = {name: [getattr(reply, name) for reply in replies] for name in _SERIES}
    return replace(
        replies[0], **{name: list(map(sum, zip(*lists[name], strict=True))) for name in _SERIES}
    )


def delete_history(_request: Any, replies: Sequence[DeleteReply]) -> DeleteReply:
    """Add up the numbers of deleted records."""
    return replace(replies[0], deleted=sum(reply.deleted for reply in replies))


def history_stats(_request: Any, replies: Sequence[StatsReply]) -> StatsReply:
    """Add up the statistics of equal periods."""
    periods = add_periods(chain(*[reply.periods for reply in replies]))
    return replace(
        replies[0], periods=periods, gaps=[gap for reply in replies for gap in reply.gaps]
    )


def search_history(request: SearchRequest, replies: Sequence[SearchReply]) -> SearchReply:
    """Merge pages of the history, newest first.

    The result ends at the newest ``next`` cursor of any shard, because that shard may have unread records beyond it.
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
    # Keep all records at the cursor, even beyond the limit. Two shards can each have one, and the next page begins
    # after both.
    records = [record for record in records if order(record.cursor) >= order(cursor)]
    gaps = [gap for reply in replies for gap in reply.gaps]
    attempts = sorted(
        chain(*[reply.attempts for reply in replies]), key=lambda attempt: attempt.ended
    )
    return replace(replies[0], records=records, gaps=gaps, next=cursor, attempts=attempts)
