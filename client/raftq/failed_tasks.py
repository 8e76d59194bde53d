"""Name error queues, and *requeue* failed tasks: make them ready again, with their error and ``attempt`` reset.

A requeued task goes to the queue ``to`` or, if that is "", to the queue in which it failed.
:func:`modify_skipping_conflicts` is for any change of many tasks, such as a purge, that one busy task must not stop.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from raftq.errors import DependencyError, InvalidRequest, NotFound, TooLarge
from raftq.page_calls import FIRST

if TYPE_CHECKING:
    from raftq.client import AsyncClient
    from raftq.tasks import Change, Target, Task
    from raftq.wire.documents import TaskState

Part = TypeVar("Part", bound="Change | Task | Target")

ERROR_QUEUE_SUFFIX: Final = "/err"
QUEUE_BYTES_MAX: Final = 256  # the longest queue name that a node accepts
# The default error of a quarantined task. It needs one, because a move without an error does not count as a failure.
DEFAULT_QUARANTINE_ERROR: Final = "quarantined without an error text"


class ErrorFilter(NamedTuple):
    """Selects tasks by their last error. An empty field matches every task."""

    substring: str = ""  # a part of the full error, including its traceback
    short_error: str = ""  # the exact short error, as ``raftq failures`` shows it

    def matches(self, task: "Task") -> bool:
        """Return whether the task matches the filter."""
        return self.substring in task.err and self.short_error in {"", task.error}


_ANY_ERROR: Final = ErrorFilter()


def error_queue(queue: str) -> str:
    """Return the name of a queue's error queue, ``QUEUE/err``. A long name is truncated to fit the suffix."""
    room_bytes = QUEUE_BYTES_MAX - len(ERROR_QUEUE_SUFFIX)
    return queue.encode()[:room_bytes].decode(errors="ignore") + ERROR_QUEUE_SUFFIX


async def requeue_tasks(
    client: "AsyncClient", ids: Sequence[str], to: str, *, dry_run: bool = False
) -> int:
    """Requeue the tasks with these ids, all or none. Return their number."""
    tasks = await client.tasks(id=ids, limit=len(ids), omit_values=True)
    if len(tasks) < len(set(ids)):
        missing = set(ids) - {task.id for task in tasks}
        raise NotFound(f"there is no task {', '.join(sorted(missing))}")
    await client.modify(changes=[_requeue_change(task, to) for task in tasks], dry_run=dry_run)
    return len(tasks)


async def requeue_all(client: "AsyncClient", queue: str, errors: ErrorFilter, to: str) -> int:
    """Requeue the tasks of an error queue that match ``errors``. Return their number.

    Tasks that fail after the call began are skipped. Otherwise fast workers could keep the call running forever.
    """
    return await _requeue_pages(client, queue, "", errors.matches, to)


async def retry_now(client: "AsyncClient", queue: str, errors: ErrorFilter, to: str) -> int:
    """Requeue the tasks that wait for a retry and match ``errors``. Return their number."""
    return await _requeue_pages(
        client, queue, "delayed", lambda task: awaits_retry(task, errors), to
    )


def awaits_retry(task: "Task", errors: ErrorFilter = _ANY_ERROR) -> bool:
    """Return whether a delayed task waits for a retry, not for other tasks, and matches ``errors``."""
    return bool(task.err) and errors.matches(task) and not task.after


async def _requeue_pages(
    client: "AsyncClient",
    queue: str,
    state: "TaskState",
    is_wanted: Callable[["Task"], bool],
    to: str,
) -> int:
    """Requeue the wanted tasks in ``state`` ("" for any), page by page. Return their number."""
    began_at = await client.time()
    count = 0
    cursor = FIRST
    while cursor:
        page = await client.page(queue, cursor, state=state, omit_values=True)
        cursor = page.next
        wanted = [task for task in page.tasks if task.modified <= began_at and is_wanted(task)]
        changes = [_requeue_change(task, to) for task in wanted]
        count += await modify_skipping_conflicts(client, changes=changes)
    return count


def _requeue_change(task: "Task", to: str) -> "Change":
    queue = to or task.origin or task.queue.removesuffix(ERROR_QUEUE_SUFFIX)
    if queue == task.queue and not task.err:
        raise InvalidRequest(f"task {task.id} has not failed")
    # Keep the claim count. It shows that the task was started before, so that a job's ``expires`` no longer applies.
    return task.change(queue=queue, delay=0, attempt=0, err="")


async def modify_skipping_conflicts(
    client: "AsyncClient",
    *,
    changes: Sequence["Change"] = (),
    deletes: Sequence["Task | Target"] = (),
) -> int:
    """Change or delete tasks, skipping those that another client has changed meanwhile. Return how many succeeded."""
    changed = await _send_skipping_conflicts(lambda parts: client.modify(changes=parts), changes)
    deleted = await _send_skipping_conflicts(lambda parts: client.modify(deletes=parts), deletes)
    return changed + deleted


async def _send_skipping_conflicts(
    send: Callable[[Sequence[Part]], Awaitable[object]], parts: Sequence[Part]
) -> int:
    while parts:
        try:
            await send(parts)
        except DependencyError as error:
            failed = {part.id for part in error.failed}
            parts = [part for part in parts if part.id not in failed]
        except TooLarge:  # an operator can lower operations_max
            if len(parts) == 1:
                raise
            half = len(parts) // 2
            count = await _send_skipping_conflicts(send, parts[:half])
            return count + await _send_skipping_conflicts(send, parts[half:])
        else:
            break
    return len(parts)
