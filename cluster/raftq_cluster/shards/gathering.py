"""Wait for the answers of several shards to the same question, and merge them."""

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
    "tasks": ("tasks", lambda _: 0),
    "queues": ("queues", lambda queue: queue.name),
    "namespaces": ("namespaces", lambda namespace: namespace.name),
    "settings": ("settings", lambda settings: settings.pattern),
    "failures": ("failures", lambda failure: -failure.tasks),
    "needs": ("needs", lambda need: ("critical", "warning", "note").index(need.severity)),
    "workers": ("workers", lambda worker: -worker.asked_at),
    "durations": ("queues", lambda queue: queue.name),
}
_COUNTS: Final = ("tasks", "ready", "claimed", "delayed")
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
    cannot answer are left out too.

    Raises:
        Refusal: that of a shard. It is ``task_not_found`` only if no shard has another reason.
    """
    running = {asyncio.ensure_future(request): home for home, request in requests.items()}
    answers: dict[str, T] = {}
    refusals: list[Refusal] = []
    try:
        while running and not is_enough(answers.values()):
            done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            task = done.pop()
            home = running.pop(task)
            try:
                answers[home] = task.result()
            except Refusal as refusal:
                if refusal.code in ("invalid", "forbidden"):
                    raise
                refusals.append(refusal)
    finally:
        for task in running:
            task.cancel()
    if refusals and not (is_enough(answers.values()) or (is_partial and answers)):
        raise min(refusals, key=lambda refusal: refusal.code == "task_not_found")
    return {home: answers[home] for home in requests if home in answers}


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
    name, _ = _MERGE_RULES[verb]
    ids = document.id if verb == "tasks" else ()
    items = merge_lists(verb, [getattr(reply, name) for reply in replies], ids)
    if getattr(document, "sort", "") == "tasks":
        items.sort(key=lambda queue: -queue.tasks)
    # Never truncate a page, because the next page would then skip the dropped items.
    limit = None if getattr(document, "cursor", "") else getattr(document, "limit", None)
    fields: dict[str, Any] = {name: items[:limit]}
    # The next page of a queue is in its new shard. The tasks that wait for a given task are all in one shard.
    if verb == "tasks":
        more = [reply.next for reply in replies if reply.next]
        fields["next"] = first.next if document.queue else (*more, UNSET)[0]
    if (total := getattr(first, "total", UNSET)) is not UNSET:
        fields["total"] = replace(total, **_sums([reply.total for reply in replies], _TOTALS))
    return replace(first, **fields)


def _merge_queues(queues: Sequence[Any]) -> list[Any]:
    """Add up the counts of a queue that two shards have while its word moves."""
    by_name: dict[str, Any] = {}
    for queue in queues:
        first = by_name.setdefault(queue.name, queue)
        if first is not queue:
            copy: Any = QueueStats._replace if isinstance(queue, QueueStats) else replace
            claims = max(first.max_claims, queue.max_claims)
            by_name[queue.name] = copy(first, **_sums([first, queue], _COUNTS), max_claims=claims)
    return list(by_name.values())


def _sums(parts: Sequence[Any], counts: Iterable[str]) -> dict[str, Any]:
    """Return the sums of some fields, and the earliest ``oldest_ready_at``."""
    oldest = min(filter(None, [part.oldest_ready_at for part in parts]), default=None)
    sums = {name: sum(getattr(part, name) for part in parts) for name in counts}
    return {**sums, "oldest_ready_at": oldest}
