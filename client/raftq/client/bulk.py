"""Bulk operations: split new tasks or docs into request-sized batches, and delete or move a queue's unclaimed tasks."""

import json
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, TypeVar

from msgspec import Raw

from raftq.client.async_client import FIRST, ErrorFilter, modify_skipping_conflicts
from raftq.client.sync_client import Client, bridge_of
from raftq.model.tasks import Task, has_lease

_ANY_ERROR: Final = ErrorFilter()

T = TypeVar("T")

# The most items in one batch. Such a batch costs a node about a millisecond and one fsync.
MAX_BATCH_ITEMS: Final = 500
# The most bytes of values in one batch; well under the 4 MiB that a node accepts in one request.
MAX_BATCH_BYTES: Final = 1 << 20


def batches(
    items: Iterable[T], value_of: Callable[[T], object], extra_bytes: int = 0
) -> Iterator[list[T]]:
    """Yield the items in lists, one for each request. An item above ``MAX_BATCH_BYTES`` gets a list of its own.

    ``value_of`` must return bytes, JSON text, or a value that ``json.dumps`` accepts. ``extra_bytes`` is added for each item.
    """
    batch: list[T] = []
    size_bytes = 0
    for item in items:
        value_bytes = _size_bytes(value_of(item)) + extra_bytes
        if batch and (len(batch) == MAX_BATCH_ITEMS or size_bytes + value_bytes > MAX_BATCH_BYTES):
            yield batch
            batch, size_bytes = [], 0
        batch.append(item)
        size_bytes += value_bytes
    if batch:
        yield batch


def _size_bytes(value: Any) -> int:
    return len(value) if isinstance(value, bytes | Raw) else len(json.dumps(value))


def delete_unclaimed(
    client: Client, queue: str, limit: int, errors: ErrorFilter = _ANY_ERROR, *, force: bool = False
) -> int:
    """Delete up to ``limit`` unclaimed tasks that match ``errors``. Return how many were deleted."""
    deleted = 0
    for tasks in unclaimed(client, queue, errors):
        deletes = [task.delete(force=force) for task in tasks[: limit - deleted]]
        deleted += bridge_of(client).run(partial(modify_skipping_conflicts, deletes=deletes))
        if deleted >= limit:
            break
    return deleted


def move_unclaimed(client: Client, queue: str, to: str, *, force: bool = False) -> int:
    """Move the unclaimed tasks to another queue, with their arrival times but without errors. Return their number."""
    began_at, moved = client.time(), 0
    for tasks in unclaimed(client, queue):
        # Skip tasks that were inserted after the start, or a busy producer could keep this loop running forever. Clear
        # the error, because a move with an error counts as a failure.
        changes = [
            task.change(queue=to, err="", force=force) for task in tasks if task.created <= began_at
        ]
        moved += bridge_of(client).run(partial(modify_skipping_conflicts, changes=changes))
    return moved


def unclaimed(client: Client, queue: str, errors: ErrorFilter = _ANY_ERROR) -> Iterator[list[Task]]:
    """Yield the unclaimed tasks that match ``errors``, page by page."""
    now_ms = client.time()
    cursor = FIRST
    while cursor:
        page = client.page(queue, cursor, omit_values=True)
        cursor = page.next
        yield [task for task in page.tasks if errors.matches(task) and not has_lease(task, now_ms)]
