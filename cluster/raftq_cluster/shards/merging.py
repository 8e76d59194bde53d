"""Merge the responses of several shards to the same read. Pure.

``merge_replies`` is for the replies to a verb, such as "queues". ``merge_rows`` is for the rows of a query, which the
dialects use. Each queue is in one shard, so lists are only joined and sorted.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from raftq.wire.documents import TasksReply, TasksRequest
from raftq.wire.history import SearchReply
from raftq.wire.queues import QueuesReply, QueuesRequest
from raftq_cluster.core import queries
from raftq_cluster.service.history import add_periods

_by_name: Final = attrgetter("name")
# The verbs whose reply has one list that is only joined and sorted: the field with that list, and the sort key.
_PLAIN_LISTS: Final[dict[str, tuple[str, Callable[[Any], Any]]]] = {
    "namespaces": ("namespaces", _by_name),
    "durations": ("queues", _by_name),
    "failures": ("failures", lambda failure: -failure.tasks),
    "problems": (
        "problems",
        lambda problem: ("critical", "warning", "note").index(problem.severity),
    ),
    "workers": ("workers", lambda worker: -worker.last_seen_at),
}
# The fields that are added up: of the total of all queues, and of a reply to "series".
_TOTALS: Final = ("queues", "ready", "paused", "claimed", "delayed", "failed", "finished")
_SERIES: Final = ("inserted", "claimed", "done", "retried", "failed")


def merge_replies(verb: str, request: Any, replies: Sequence[Any]) -> Any:
    """Merge the replies to a verb. Fields without a rule here are taken from the first reply."""
    match verb:
        case "tasks":
            return _merge_task_replies(request, replies)
        case "queues":
            return _merge_queue_replies(request, replies)
        case "series":
            return replace(replies[0], **{name: _add_series(replies, name) for name in _SERIES})
        case "search_history" | "history_stats" | "delete_history":
            return _merge_history_replies(verb, request, replies)
        case "settings":  # a pattern such as * is set in each shard, and is listed once
            by_pattern = {item.pattern: item for reply in replies for item in reply.settings}
            return replace(replies[0], settings=[by_pattern[key] for key in sorted(by_pattern)])
        case _:
            field, sort_key = _PLAIN_LISTS[verb]
            items = sorted(chain(*[getattr(reply, field) for reply in replies]), key=sort_key)
            limit = getattr(request, "limit", None)  # "problems" and "workers" have none
            return replace(replies[0], **{field: items[:limit]})


def merge_rows(query: Any, lists: Iterable[Iterable[Any]]) -> list[Any]:
    """Merge the rows of a query for ``Tasks``, ``Queues`` or ``Namespaces``."""
    if isinstance(query, queries.Tasks):
        return in_order_of(query.ids, lists)
    return sorted(chain(*lists), key=_by_name)


def in_order_of(ids: Sequence[str], lists: Iterable[Iterable[Any]]) -> list[Any]:
    """Join lists of tasks. If the request has named ``ids``, the tasks get that order."""
    if not ids:
        return list(chain(*lists))
    positions = {id_: position for position, id_ in enumerate(ids)}
    return sorted(chain(*lists), key=lambda task: positions[task.id])


def _merge_task_replies(request: TasksRequest, replies: Sequence[TasksReply]) -> TasksReply:
    tasks = in_order_of(request.id, [reply.tasks for reply in replies])
    is_paged = bool(request.cursor)  # a client asks for the first page with the cursor "0"
    # A page can exceed the limit. If it were cut, the next page would skip the dropped tasks.
    limit = None if is_paged else request.limit
    # The request names ids, which have no pages, or lists the tasks that wait for one task, which share its shard.
    cursor = next((reply.next for reply in replies if reply.next), UNSET)
    return replace(replies[0], tasks=tasks[:limit], next=cursor)


def _merge_history_replies(verb: str, request: Any, replies: Sequence[Any]) -> Any:
    if verb == "delete_history":
        return replace(replies[0], deleted=sum(reply.deleted for reply in replies))
    merged = replace(replies[0], gaps=[gap for reply in replies for gap in reply.gaps])
    if verb == "history_stats":
        return replace(merged, periods=add_periods(chain(*[reply.periods for reply in replies])))
    return _with_newest_records(merged, replies, request.limit)


def _with_newest_records(
    merged: SearchReply, replies: Sequence[SearchReply], limit: int
) -> SearchReply:
    """Merge pages of the history. The result ends where the first shard stopped, because it may have more there."""

    def order(cursor: str) -> list[int]:
        return [int(part) for part in cursor.split("-", 1) if part]

    cursor = max((reply.next for reply in replies), key=order)
    records = [it for reply in replies for it in reply.records if order(it.cursor) >= order(cursor)]
    records.sort(key=lambda record: order(record.cursor), reverse=True)
    if len(records) > limit:
        cursor = records[limit - 1].cursor
    # Two shards can have a record at the same cursor. The next page begins after both.
    return replace(
        merged, records=[it for it in records if order(it.cursor) >= order(cursor)], next=cursor
    )


def _merge_queue_replies(request: QueuesRequest, replies: Sequence[QueuesReply]) -> QueuesReply:
    merged = replies[0]
    queues = sorted(chain(*[reply.queues for reply in replies]), key=_by_name)
    if request.sort == "tasks":  # the largest queues come first, and the reply has a total
        queues.sort(key=lambda queue: -queue.tasks)
        totals: list[Any] = [reply.total for reply in replies]
        sums = {name: sum(getattr(total, name) for total in totals) for name in _TOTALS}
        oldest = min(filter(None, [total.oldest_ready_at for total in totals]), default=None)
        merged = replace(merged, total=replace(totals[0], **sums, oldest_ready_at=oldest))
    return replace(merged, queues=queues[: request.limit])


def _add_series(replies: Sequence[Any], field: str) -> list[int]:
    """Add up the lists in one field of the replies, item by item."""
    return list(map(sum, zip(*[getattr(reply, field) for reply in replies], strict=True)))
