"""Check whether tasks that have started make progress, following workflows to their children.

A job's progress is judged by the task events that this node has recorded, such as claims and writes. For a workflow,
those events do not distinguish a completed step from a signal or a postponed step. So a workflow's progress is judged
by the latest entries of its journal.

A task is assumed to be healthy if its data is unreadable, or if the check reaches one of its limits.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, Literal, TypeAlias

from msgspec import MsgspecError

from raftq.wire.journal.entries import MAX_LISTED, Done, Failed, Waits, decode_raw_entry
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read, tasks_by_id
from raftq_cluster.apis.diagnostics.thresholds import MAX_GENERATIONS, PROGRESS_MS
from raftq_cluster.apis.workflows.rules import waits_of
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields
from raftq_cluster.core.log_records import OUTPUT, records_of
from raftq_cluster.core.outcomes import QueueStats, TaskRow
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.core.queries import Logs, Statuses
from raftq_cluster.core.tables.task_state import state_of
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal

# The most lookups that one ``ProgressChecker`` makes. A lookup reads one chunk of a journal, or the children of one
# workflow. Other reads are not counted.
MAX_LOOKUPS: Final = 500

# The result of checking one task's progress. "waits" means that no progress is expected yet: the task sleeps, waits for
# a signal or a worker, or has only just begun some work.
Verdict: TypeAlias = Literal["advances", "waits", "stuck"]


def allowed_ms(queue: QueueStats) -> int:
    """Return for how long a queue's tasks may run without progress."""
    return max(PROGRESS_MS, 0 if queue.kind == WORKFLOW else queue.timeout_ms)


class ProgressChecker:
    """Checks whether tasks make progress, as of the time ``now_ms`` on the log's clock.

    The checker also reads child tasks that the client may not read. It reveals only whether they make progress.
    """

    def __init__(self, service: ServiceApi, now_ms: int) -> None:
        self._node = service.with_permissions(READ, EVERYWHERE)
        self._now_ms = now_ms
        self._cutoff = now_ms - PROGRESS_MS
        self._lookups_left = MAX_LOOKUPS

    async def stuck_among(
        self, queue: QueueStats, tasks: Sequence[TaskRow], depth: int = 0
    ) -> list[TaskRow] | None:
        """Return those of a queue's tasks that are stuck, or None if any of them makes progress."""
        ids = tuple(task.id for task in tasks if task.kind == WORKFLOW)
        rows = await read(self._node, Statuses(queue.name, ids)) if ids else []
        statuses = {row.id: waits_of(row) for row in rows}
        stuck = []
        for task in tasks:
            if task.kind == WORKFLOW:
                verdict = await self._of_workflow(task, statuses.get(task.id) or Waits(), depth)
            else:
                verdict = self._of_job(queue, task)
            if verdict == "advances":
                return None
            if verdict == "stuck":
                stuck.append(task)
        return stuck

    def _of_job(self, queue: QueueStats, task: TaskRow) -> Verdict:
        if self._node.events().has_new_progress(task.id, self._now_ms):
            return "advances"
        state = state_of(task, self._now_ms)
        if state != "running":
            return "stuck" if task.claims and state in ("scheduled", "retrying") else "waits"
        claimed_at, progressed_at = self._node.events().activity(task.id)
        cutoff = self._now_ms - allowed_ms(queue)
        # A write to a task counts as progress only for jobs, which have a ``kind``. Workers of plain tasks write to
        # them merely to renew the lease.
        if task.kind and progressed_at > cutoff:
            return "advances"
        return "waits" if claimed_at > cutoff else "stuck"

    async def _of_workflow(self, task: TaskRow, waits: Waits, depth: int) -> Verdict:
        state = state_of(task, self._now_ms)
        own = "stuck"
        if state not in ("running", "suspended", "retrying"):
            # The workflow is not in progress, so it is not stuck. If it waits too long for a worker, that is reported
            # as a problem of its queue.
            return "waits"
        if state == "running" or task.modified > self._cutoff:
            try:
                own = await self._of_logs(task)
            except (Refusal, MsgspecError, RecursionError, UnicodeDecodeError):
                # The journal is unreadable, so there is no evidence that the workflow is stuck.
                return "waits"
        if own == "advances":
            return "advances"
        children = await self._of_children(task, waits.children, depth)
        if children == "advances":
            return "advances"
        # A worker can hang before it records a running step in the workflow's status. So also assume unfinished work if
        # a worker has held the workflow for at least ``PROGRESS_MS``.
        is_held = state == "running" and self._node.events().activity(task.id)[0] <= self._cutoff
        has_open_work = is_held or waits.steps or task.err or children == "stuck"
        return "stuck" if has_open_work and own == "stuck" else "waits"

    async def _of_logs(self, task: TaskRow) -> Verdict:
        """Assess a workflow's progress by its last output and its recent journal entries.

        The journal is read backwards, a chunk at a time.
        """
        if self._lookups_left <= 0 or not (logs := await read(self._node, Logs(task.id))):
            return "waits"
        query = Logs(task.id, logs.journal.end - 1, max_bytes=1, stream=logs.stream.end - 1)
        verdict: Verdict = "stuck"
        while await self._may_look_up():
            if not (logs := await read(self._node, query)) or not logs.journal.chunks:
                break
            if any(
                record.type == OUTPUT and record.at > self._cutoff
                for record in records_of(logs.stream)
            ):
                return "advances"
            first = max(logs.journal.start, logs.journal.chunks[0].start)
            for record in reversed(records_of(logs.journal._replace(position=first))):
                if record.at <= self._cutoff:
                    return verdict
                entry = decode_raw_entry(record.value)
                if any(isinstance(event, Done | Failed) for event in entry.events):
                    return "advances"
                if any(command.kind != "timer" for command in entry.commands):
                    verdict = "waits"
            if first == logs.journal.start:
                break
            query = Logs(task.id, first - 1, max_bytes=1)
        return "waits"

    async def _of_children(self, parent: TaskRow, ids: Sequence[str], depth: int) -> Verdict:
        if not ids or depth == MAX_GENERATIONS or not await self._may_look_up():
            return "waits"
        by_queue = defaultdict[str, list[TaskRow]](list)
        for child in await tasks_by_id(self._node, ids[:MAX_LISTED]):
            # Verify that the task really is a child of this workflow. The ids come from the workflow's stored status,
            # which a client can forge.
            if OptionalFields(*child.optional).parent == parent.id:
                by_queue[child.queue].append(child)
        verdict: Verdict = "waits"
        for queue in await queue_stats(self._node, *by_queue):
            stuck = await self.stuck_among(queue, by_queue[queue.name], depth + 1)
            if stuck is None:
                return "advances"
            if stuck and not queue.paused:
                verdict = "stuck"
        return verdict

    async def _may_look_up(self) -> bool:
        if self._lookups_left <= 0:
            return False
        self._lookups_left -= 1
        await self._node.wait_for_slot()
        return True
