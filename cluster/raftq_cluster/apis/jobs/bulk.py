"""Carry out the verbs ``delete_tasks`` and ``move_tasks``, in the shard that has the queue.

The queue is listed page by page, and each page becomes one ordinary modification with the client's permissions. So the
usual rules for dependents, parents, keys and the history apply.

This module works on the state machine's task rows. Converting a row to the API's task document would take longer than
deleting the task (``scripts/bench backlog-tools``).
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from raftq.wire import jobs as api
from raftq.wire.names import is_done_queue, role_of
from raftq_cluster.apis.jobs.ancestry import is_cleanup
from raftq_cluster.apis.jobs.keeping import NO_ROOM, keeping_in
from raftq_cluster.apis.jobs.listing import MAX_PAGES, filter_of
from raftq_cluster.apis.jobs.queue_walk import QueueWalk, at_path
from raftq_cluster.apis.kinds import Call
from raftq_cluster.backends.api import FIRST_PAGE, UNKNOWN, TaskPage
from raftq_cluster.backends.text_search import has_words
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import WORKFLOW, owes_outcome
from raftq_cluster.core.handlers.undo import is_undoable
from raftq_cluster.core.outcomes import Modified, Refused, TaskRow
from raftq_cluster.core.tables.task_state import has_holder
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.names import check_claimant, check_key_prefix, check_queue
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.refusals import Refusal

# How many tasks one modification deletes or moves. The sizes are chosen so that a batch takes about 10 ms.
BATCH_DELETES: Final = 1_000
BATCH_MOVES: Final = 200
BATCHES: Final = 10  # the most batches that one request processes
DELETED: Final = "it was deleted"  # the ``Task.cancelled`` of a task that is kept for an undo


async def delete_tasks(
    call: Call, client: ServiceApi, request: api.DeleteTasksRequest
) -> tuple[int, api.BulkReply]:
    """Delete the selected tasks, a limited number in each request. Raises ``Refusal``."""
    check_key_prefix(request.key_prefix or "")
    if request.path:
        return await _delete_under(call, client, request)
    if not (request.force or request.group) and await _has_undo(client, request.queue or ""):
        return await _KeptDeletion(client, request).run(BATCH_MOVES)
    options = op.DeleteOptions(force=True) if request.force else None

    def modify_of(rows: Sequence[TaskRow]) -> op.Modify:
        deletes = [op.Delete(row.id, row.version, options) for row in rows]
        return op.Modify(None, request.claimant, (), (), deletes)

    return await _Action(client, request, modify_of).run(BATCH_DELETES)


async def _has_undo(client: ServiceApi, queue: str) -> bool:
    """Return whether the setting ``undo_ms`` applies to a deletion from a queue."""
    check_queue(queue, "queue")
    if role_of(queue) in ("done", "schedules"):
        return False
    await client.read(queries.Time())  # catch up, in case another node has just taken the setting
    return (await keeping_in(client, queue)).undo_ms > 0


async def _delete_under(
    call: Call, client: ServiceApi, request: api.DeleteTasksRequest
) -> tuple[int, api.BulkReply]:
    """Delete a group's tasks in the queues under a path, one queue at a time, starting at the request's cursor."""
    if request.queue or not request.group:
        detail = "path needs group; to delete the tasks of one queue, give queue instead"
        raise Refusal("invalid", detail, field="path")
    total, position, first = _start(request, (await client.read(queries.Time())).value)
    walk = QueueWalk(client, at_path(request.path, first, MAX_PAGES + 1))
    names, index = await walk.take(MAX_PAGES + 1), walk.index
    for number, name in enumerate(names):
        cursor = f"{total.before}:{position if name == first else FIRST_PAGE}"
        total.next = f"{cursor}:{name}"
        if number == MAX_PAGES or total.count >= BATCH_DELETES:
            break
        try:
            part = replace(request, path=UNSET, queue=name, cursor=cursor)
            index, reply = await call(client, "delete_tasks", part)
        except Refusal as refusal:
            if not total.count or refusal.code == UNKNOWN:
                raise
            # Return the count so far. The client gets the error with its next request.
            break
        total.count += reply.count
        total.workflows += reply.workflows
        total.claimed += reply.claimed
        _add_dependents(total, reply.dependents)
        total.next = f"{reply.next}:{name}" if reply.next else UNSET
        if reply.next:
            break
    return index, total


def _start(request: api.BulkRequest, now_ms: int) -> tuple[api.BulkReply, str, str]:
    """Parse a request's cursor. Return a reply with zero counts, and the position and queue at which to continue."""
    before, _, rest = request.cursor.partition(":")
    if request.idempotency_key and request.before is UNSET and not (before or request.dry_run):
        detail = "an idempotency key needs before, or a retry would also change later tasks"
        raise Refusal("invalid", f"{detail}: send the cluster time", field="before")
    position, _, queue = rest.partition(":")
    before_ms = int(before or (now_ms if request.before is UNSET else request.before))
    reply = api.BulkReply(count=0, workflows=0, claimed=0, before=before_ms)
    return reply, position or FIRST_PAGE, queue


async def move_tasks(
    client: ServiceApi, request: api.MoveTasksRequest
) -> tuple[int, api.BulkReply]:
    """Move the selected tasks to another queue, a limited number in each request. Raises ``Refusal``."""
    check_queue(request.to, "to")
    check_key_prefix(request.key_prefix or "")
    if request.to == request.queue:
        raise Refusal("invalid", "queue and to are the same", field="to")
    options = op.ChangeOptions(force=True) if request.force else None

    def modify_of(rows: Sequence[TaskRow]) -> op.Modify:
        # The error is cleared, because a move with an error counts as a failure.
        changes = [
            op.Change(row.id, row.version, request.to, err="", options=options) for row in rows
        ]
        return op.Modify(None, request.claimant, (), changes)

    return await _Action(client, request, modify_of).run(BATCH_MOVES)


class _Action:
    """Executes one bulk deletion or move. ``modify_of`` builds the modification for a batch of tasks."""

    def __init__(
        self,
        client: ServiceApi,
        request: api.DeleteTasksRequest | api.MoveTasksRequest,
        modify_of: Callable[[Sequence[TaskRow]], op.Modify],
    ) -> None:
        check_queue(request.queue or "", "queue")
        check_claimant(request.claimant)
        self._client = client
        self._request = request
        self._modify_of = modify_of
        self._filter = filter_of(request)
        self._index = 0

    async def run(self, batch_tasks: int) -> tuple[int, api.BulkReply]:
        request = self._request
        limit = min(batch_tasks, self._client.limits.max_operations)
        now_ms = (await self._client.read(queries.Time())).value
        reply, position, _ = _start(request, now_ms)
        query = queries.Tasks(request.queue or "", "", (), limit, True)
        for _batch in range(BATCHES):
            count = reply.count
            try:
                position = await self._batch(
                    TaskPage(query, position, "", self._filter), reply, now_ms
                )
            except Refusal as refusal:
                if not reply.count or refusal.code == UNKNOWN:
                    raise
                # Some tasks were already changed, so return their count instead of the error. The client gets the error
                # with its next request.
                break
            # Stop after the last page. With a filter, also stop after a page on which no task was changed. This bounds
            # the work of one request, because such a page may have taken a long search for matching tasks.
            if not position or (any(self._filter) and reply.count == count):
                break
        reply.next = f"{reply.before}:{position}" if position else UNSET
        return self._index, reply

    async def _batch(self, page: TaskPage, reply: api.BulkReply, now_ms: int) -> str:
        """Change the tasks of one page, and count them in ``reply``. Return the position of the next page, or ""."""
        # A stale read is enough, because this node caught up with the leader when ``run`` read the time.
        answer = await self._client.read(page, stale=True)
        self._index = answer.index
        rows, position = answer.value
        if (err := self._filter.err) and isinstance(self._request, api.DeleteTasksRequest):
            rows = [row for row in rows if has_words(row.err, err)]
        before = reply.before
        unclaimed = [row for row in rows if not (row.at > now_ms and has_holder(row))]
        claimed = len(rows) - len(unclaimed)
        # For schedules, compare the creation time, because each run updates a schedule's ``modified``.
        is_schedules = role_of(page.query.queue) == "schedules"
        rows = [
            row for row in unclaimed if (row.created if is_schedules else row.modified) <= before
        ]
        count = len(rows)
        if not (self._request.force or is_done_queue(page.query.queue)):
            rows = [row for row in rows if row.kind != WORKFLOW]
            if self._request.group:
                # Workflows are skipped above, so also skip the children that a workflow still waits for. The workflow
                # may have to undo their work.
                rows = [row for row in rows if not owes_outcome(row.optional)]
        if self._request.group and not is_done_queue(page.query.queue):
            # Cancelling the group may have caused this work, such as a refund. So not even ``force`` deletes it.
            rows = [row for row in rows if not is_cleanup(row)]
        skipped = count - len(rows)
        await self._change(rows, reply)
        reply.workflows += skipped
        reply.claimed += claimed
        return str(position)

    async def _change(self, rows: list[TaskRow], reply: api.BulkReply) -> list[TaskRow]:
        """Change the tasks unless this is a dry run, and count them in ``reply``. Return those that count."""
        if not self._request.dry_run:
            rows = await self._apply(rows)
        elif rows:
            await self._preview(rows, reply)
        reply.count += len(rows)
        return rows

    async def _preview(self, rows: list[TaskRow], reply: api.BulkReply) -> None:
        """Check the permissions with a dry run on the first task. For a deletion, add the dependents to ``reply``."""
        answer = await self._client.read(queries.DryRun(self._modify_of(rows[:1])), stale=True)
        if not _is_conflict(answer.value):
            checked(answer.value, answer.index, Modified)
        if isinstance(self._request, api.DeleteTasksRequest):
            query = queries.Dependents(tuple([row.id for row in rows]), api.MAX_IDS)
            _add_dependents(reply, (await self._client.read(query, stale=True)).value)

    async def _apply(self, rows: list[TaskRow]) -> list[TaskRow]:
        """Delete or move the tasks, and return them. Skip tasks that another client has changed meanwhile."""
        while rows:
            outcome: Any
            self._index, (outcome,) = await self._client.run([self._modify_of(rows)])
            if not _is_conflict(outcome):
                checked(outcome, self._index, Modified)
                break
            failed = {part.id for part in outcome.failed}
            rows = [row for row in rows if row.id not in failed]
        return rows


class _KeptDeletion(_Action):
    """Executes a bulk deletion in a queue with the setting ``undo_ms``."""

    def __init__(self, client: ServiceApi, request: api.DeleteTasksRequest) -> None:
        def modify_of(rows: Sequence[TaskRow]) -> op.Modify:
            changes = [op.kept_deletion(row.id, row.version, DELETED) for row in rows]
            return op.Modify(None, request.claimant, (), changes)

        super().__init__(client, request, modify_of)

    async def _change(self, rows: list[TaskRow], reply: api.BulkReply) -> list[TaskRow]:
        # A deletion in a full store is meant to free space, which keeping the tasks would not.
        keeping = await keeping_in(self._client, self._request.queue or "")
        if rows and (keeping.is_full or keeping.room < len(rows)):
            raise Refusal("store_full", NO_ROOM)
        rows = await super()._change(rows, reply)
        reply.kept += len(rows)
        reply.undoable += sum(map(is_undoable, rows))
        return rows


def _add_dependents(reply: api.BulkReply, ids: Sequence[str]) -> None:
    reply.dependents = list(dict.fromkeys([*reply.dependents, *ids]))[: api.MAX_IDS]


def _is_conflict(outcome: object) -> bool:
    return isinstance(outcome, Refused) and outcome.code == "dependency"
