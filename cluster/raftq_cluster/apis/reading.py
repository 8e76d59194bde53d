"""Read one task, cut a list at its limit, and wait for a change."""

import asyncio
from collections.abc import Callable

from msgspec import UNSET, UnsetType

from raftq.wire import docs, task_logs
from raftq.wire import documents as wire
from raftq_cluster.backends.api import ReadResult
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import T
from raftq_cluster.process_memory import wait_any
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.events.feed import Watch
from raftq_cluster.service.refusals import Refusal


def cut(rows: list[T], limit: int) -> tuple[list[T], bool | UnsetType]:
    """Cut the result of a query for ``limit + 1`` rows. Return the rows, and the field ``more`` of the reply."""
    return rows[:limit], len(rows) > limit or UNSET


def one_task(id_: str, *, omit_values: bool) -> queries.Tasks:
    """Return the query for a task by its id."""
    return queries.Tasks(queue="", claimant="", ids=(id_,), limit=1, omit_values=omit_values)


def only_row(answer: ReadResult[list[TaskRow]], id_: str) -> TaskRow:
    """Return the answer to :func:`one_task`, or raise ``task_not_found``."""
    if not answer.value:
        raise Refusal("task_not_found", f"there is no task {id_}", index=answer.index)
    return answer.value[0]


async def long_poll(
    service: ServiceApi,
    query: queries.Query[T],
    document: wire.TaskRequest | task_logs.LogsRequest | docs.DocsRequest,
    watch: Watch,
    is_wanted: Callable[[T], bool],
) -> ReadResult[T]:
    """Answer a query as soon as ``is_wanted`` accepts the result, or ``wait_ms`` is over."""
    wants_stale = is_stale = getattr(document, "consistency", "") == "stale"
    if not document.wait_ms:
        return await service.read(query, stale=is_stale)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + document.wait_ms / 1_000
    is_over = False
    if isinstance(document, docs.DocsRequest):
        ids = {f"{document.namespace} {id_}" for id_ in document.id or ()}
    else:
        ids = {document.id}
    while True:
        # Subscribe before the read, so that no change is missed between the read and the wait.
        change = service.next_change(ids, watch=watch)
        try:
            answer = await service.read(query, stale=is_stale)
            left_s = deadline - loop.time()
            if is_wanted(answer.value) or left_s <= 0 or is_over:
                return answer
            await wait_any({change}, left_s)
            # Record that the wait has timed out, instead of relying on ``left_s`` in the next iteration. With a
            # simulated clock in tests, the timer can fire just before the deadline.
            is_over = not change.done()
            # Choose the consistency of the next read. If an event ended the wait (``change.result()`` is True), this
            # node's state is newer than the last answer, so a local read is enough. Otherwise this node may have missed
            # events, so ask the leader.
            is_stale = wants_stale or (change.done() and change.result())
        finally:
            change.cancel()
