"""Empty a queue: delete or move its tasks in batches, except those that a worker holds."""

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from raftq.failed_tasks import ErrorFilter, modify_skipping_conflicts
from raftq.page_calls import FIRST

if TYPE_CHECKING:
    from raftq import Client, Task


_ANY_ERROR: Final = ErrorFilter()


def delete_unclaimed(
    client: "Client", queue: str, limit: int, errors: ErrorFilter = _ANY_ERROR
) -> int:
    """Delete up to ``limit`` unclaimed tasks that match ``errors``. Return how many were deleted."""
    deleted = 0
    for tasks in unclaimed(client, queue, errors):
        deletes = [task.delete() for task in tasks[: limit - deleted]]
        deleted += client.run(partial(modify_skipping_conflicts, deletes=deletes))
        if deleted >= limit:
            break
    return deleted


def move_unclaimed(client: "Client", queue: str, to: str) -> int:
    """Move the unclaimed tasks to another queue, with their arrival times but without errors. Return their number."""
    began_at, moved = client.time(), 0
    for tasks in unclaimed(client, queue):
        # Skip tasks that were inserted after the start, or a busy producer could keep this loop running forever. Clear
        # the error, because a move with an error counts as a failure.
        changes = [task.change(queue=to, err="") for task in tasks if task.created <= began_at]
        moved += client.run(partial(modify_skipping_conflicts, changes=changes))
    return moved


def unclaimed(
    client: "Client", queue: str, errors: ErrorFilter = _ANY_ERROR
) -> Iterator[list["Task"]]:
    """Yield the unclaimed tasks that match ``errors``, page by page."""
    now_ms = client.time()
    cursor = FIRST
    while cursor:
        page = client.page(queue, cursor, omit_values=True)
        cursor = page.next
        yield [
            task for task in page.tasks if errors.matches(task) and not _is_claimed(task, now_ms)
        ]


def _is_claimed(task: "Task", now_ms: int) -> bool:
    # A task at version 0 is never claimed. If it has a claimant, that client inserted it over EntroQ's protocol.
    return bool(task.claimant) and task.version > 0 and task.at > now_ms
