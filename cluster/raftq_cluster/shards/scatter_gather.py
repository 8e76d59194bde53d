"""Query several shards concurrently, and wait for as many responses as the request needs. ``merging`` combines them."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any, TypeVar

from raftq_cluster.process_memory import wait_any
from raftq_cluster.service.refusals import Refusal

T = TypeVar("T")


async def gather_responses(
    requests: Mapping[str, Awaitable[T]],
    *,
    is_partial: bool,
    is_enough: Callable[[Iterable[T]], bool] = lambda _: False,
) -> dict[str, T]:
    """Return the responses by shard, in the order of ``requests``.

    As soon as ``is_enough`` accepts the responses so far, the other shards are left out. With ``is_partial``, shards
    that fail are left out too, if at least one has responded.

    Raises:
        Refusal: that of a shard. ``invalid`` and ``forbidden`` are raised at once, because the request itself is wrong.
            ``task_not_found`` comes last, because a shard that has failed for another reason may have the task.
    """
    running = {shard: asyncio.ensure_future(request) for shard, request in requests.items()}
    responses: dict[str, T] = {}
    refusals: list[Refusal] = []
    try:
        while running and not is_enough(responses.values()):
            await wait_any(running.values())
            shard = next(shard for shard, task in running.items() if task.done())
            try:
                responses[shard] = running.pop(shard).result()
            except Refusal as refusal:
                if refusal.code in ("invalid", "forbidden"):
                    raise
                refusals.append(refusal)
        if not refusals or is_enough(responses.values()) or (is_partial and responses):
            return {shard: responses[shard] for shard in requests if shard in responses}
        raise min(refusals, key=lambda refusal: refusal.code == "task_not_found")
    finally:
        while running:
            running.popitem()[1].cancel()
        # The traceback of a refusal refers to this frame, so the frame must not keep one; see ``process_memory``.
        refusals.clear()


def has_all(ids: Collection[str], lists: Iterable[Iterable[Any]]) -> bool:
    """Return whether tasks were asked for by their ids, and these lists have them all."""
    return bool(ids) and {task.id for tasks in lists for task in tasks}.issuperset(ids)
