"""Wait for the answers of several shards to the same read, and merge them.

A verb's reply lists *documents* (structs), and a dialect's query gets *rows* (named tuples). Both have the same fields.
While a queue moves to another shard, both its new and its old shard answer for it, in this order.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, Final, TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from raftq_cluster.core.outcomes import QueueStats
from raftq_cluster.service.refusals import Refusal

T = TypeVar("T")

_MERGE_RULES: Final[dict[str, tuple[str, Callable[[Any], Any]]]] = {
    # verb: (the list field of its reply, the sort key of the merged list)
    "tasks": ("tasks", lambda _: 0),  # keep the order of the shards
    "queues": ("queues", lambda queue: queue.name),
    "namespaces": ("namespaces", lambda namespace: namespace.name),
    "settings": ("settings", lambda settings: settings.pattern),
    "failures": ("failures", lambda failure: -failure.tasks),
    "needs": ("needs", lambda need: ("critical", "warning", "note").index(need.severity)),
    "workers": ("workers", lambda worker: -worker.asked_at),
    "durations": ("queues", lambda queue: queue.name),
}
# The fields that are added up: of a queue, of the total of all queues, and of a reply to "series".
_QUEUE_COUNTS: Final = ("tasks", "ready", "claimed", "delayed")
_TOTALS: Final = ("queues", "ready", "paused", "claimed", "delayed", "failed", "finished")
_SERIES: Final = ("inserted", "claimed", "done", "retried", "failed")


async def answers_of(
    requests: Mapping[str, Awaitable[T]],
    *,
    is_partial: bool,
    is_enough: Callable[[Iterable[T]], bool] = lambda _: False,
) -> dict[str, T]:
    """Return the answers by shard, in the order of ``requests``.

    As soon as ``is_enough`` accepts the answers so far, the other shards are left out. With ``is_partial``, shards that
    cannot answer are left out too, if at least one has answered.

    Raises:
        Refusal: that of a shard. It is ``task_not_found`` only if no shard has another reason.
    """
    running = {asyncio.ensure_future(request): shard for shard, request in requests.items()}
    answers: dict[str, T] = {}
    refusals: list[Refusal] = []
    try:
        while running and not is_enough(answers.values()):
            done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            task = done.pop()
            shard = running.pop(task)
            try:
                answers[shard] = task.result()
            except Refusal as refusal:
                if refusal.code in ("invalid", "forbidden"):  # the request itself is wrong
                    raise
                refusals.append(refusal)
    finally:
        for task in running:
            task.cancel()
    if not refusals or is_enough(answers.values()) or (is_partial and answers):
        return {shard: answers[shard] for shard in requests if shard in answers}
    raise next((refusal for refusal in refusals if refusal.code != "task_not_found"), refusals[0])


def has_all(ids: Collection[str], lists: Iterable[Iterable[Any]]) -> bool:
    """Return whether tasks were asked for by their ids, and these lists have them all."""
    return bool(ids) and {task.id for tasks in lists for task in tasks}.issuperset(ids)


def in_order_of(ids: Sequence[str], lists: Iterable[Iterable[Any]]) -> list[Any]:
    """Merge lists of tasks into the order in which the request has named them."""
    positions = {id_: position for position, id_ in enumerate(ids)}
    return sorted(chain(*lists), key=lambda task: positions[task.id])


def merge_lists(verb: str, lists: Iterable[Iterable[Any]], ids: Sequence[str]) -> list[Any]:
    """Merge the rows or documents that several shards have listed. Tasks get the order of ``ids``, if there are any."""
    if ids:
        return in_order_of(ids, lists)
    items = list(chain(*lists))
    if verb == "settings":  # a pattern such as * is set in each shard
        items = list({item.pattern: item for item in items}.values())
    return sorted(_merge_queues(items) if verb == "queues" else items, key=_MERGE_RULES[verb][1])


def merge_replies(verb: str, document: Any, replies: Sequence[Any]) -> Any:
    """Merge the replies of several shards into a single reply."""
    first = replies[0]
    if verb == "series":
        sums = {name: list(map(sum, zip(*[getattr(reply, name) for reply in replies], strict=True)))
                for name in _SERIES}  # fmt: skip
        return replace(first, **sums)
    if verb == "tasks":
        return _merge_task_replies(document, replies)
    field, _ = _MERGE_RULES[verb]
    items = merge_lists(verb, [getattr(reply, field) for reply in replies], ())
    if verb == "queues" and document.sort == "tasks":  # only these replies have a total
        items.sort(key=lambda queue: -queue.tasks)
        totals = _sums([reply.total for reply in replies], _TOTALS)
        first = replace(first, total=replace(first.total, **totals))
    limit = getattr(document, "limit", None)  # "settings", "needs" and "workers" have none
    return replace(first, **{field: items[:limit]})


def _merge_task_replies(document: Any, replies: Sequence[Any]) -> Any:
    tasks = merge_lists("tasks", [reply.tasks for reply in replies], document.id)
    if (
        not document.cursor
    ):  # a page is never cut, because the next page would skip the dropped tasks
        tasks = tasks[: document.limit]
    if document.queue:  # later pages are read only from the queue's new shard
        cursor = replies[0].next
    else:  # only a request with ``after`` has pages, and all its tasks are in one shard
        cursor = next((reply.next for reply in replies if reply.next), UNSET)
    return replace(replies[0], tasks=tasks, next=cursor)


def _merge_queues(queues: Sequence[Any]) -> list[Any]:
    """Add up the counts of a queue that two shards have while its word moves."""
    by_name: dict[str, Any] = {}
    for queue in queues:
        first = by_name.setdefault(queue.name, queue)
        if first is not queue:
            copy: Any = QueueStats._replace if isinstance(queue, QueueStats) else replace
            claims = max(first.max_claims, queue.max_claims)
            by_name[queue.name] = copy(
                first, **_sums([first, queue], _QUEUE_COUNTS), max_claims=claims
            )
    return list(by_name.values())


def _sums(parts: Sequence[Any], counts: Iterable[str]) -> dict[str, Any]:
    """Return the sums of some fields, and the earliest ``oldest_ready_at``."""
    oldest = min(filter(None, [part.oldest_ready_at for part in parts]), default=None)
    sums = {name: sum(getattr(part, name) for part in parts) for name in counts}
    return {**sums, "oldest_ready_at": oldest}
