"""Read the ancestor workflows of the tasks in a bulk cancellation."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from raftq.wire import documents as wire
from raftq.wire.names import SHIELD_HEADER, is_done_queue
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import headers_of
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.responses import decode_headers, task_document

# The most ancestors that are followed from one task. This also ends a cycle, which reused ids can form.
MAX_DEPTH: Final = 100


class Ancestry:
    """The unfinished ancestors of one page of tasks.

    ``shielded`` has the ids of the children that are shielded from cancellation, and ``cancelling`` the ids of the
    workflows that are being cancelled. Both cover the page's tasks and their ancestors.
    """

    def __init__(self) -> None:
        self._tasks: dict[str, wire.Task] = {}
        self.shielded: set[str] = set()
        self.cancelling: set[str] = set()

    async def read(self, reader: ServiceApi, tasks: Sequence[wire.Task]) -> None:
        """Read the ancestors of ``tasks``, one generation at a time.

        The tasks that have a parent are read again too, because a listing omits their headers.
        """
        self._tasks = {it.id: it for it in tasks if it.kind == "workflow" and not it.parent}
        ids = {it.id for it in tasks if it.parent}
        for _ in range(MAX_DEPTH + 1):
            if not ids:
                break
            now_ms = (await reader.read(queries.Time(), stale=True)).value
            query = queries.Tasks("", "", tuple(sorted(ids)), len(ids), omit_values=True)
            rows = [it for it in (await reader.read(query)).value if not is_done_queue(it.queue)]
            found = {it.id: task_document(it, with_value=False, now_ms=now_ms) for it in rows}
            self._tasks |= found
            self.shielded |= {it.id for it in rows if _is_shielded(it)}
            ids = {it.parent for it in found.values() if it.parent} - self._tasks.keys()
        workflows = defaultdict[str, list[str]](list)  # by queue
        for task in self._tasks.values():
            if task.kind == "workflow":
                workflows[task.queue].append(task.id)
        for queue, members in workflows.items():
            statuses = (await reader.read(queries.Statuses(queue, tuple(members)))).value
            self.cancelling |= {it.id for it in statuses if it.is_cancelling}

    def ancestors(self, task: wire.Task) -> list[wire.Task]:
        """Return a task's parent, the parent's parent and so on, at most ``MAX_DEPTH``."""
        found: list[wire.Task] = []
        while task.parent and task.parent in self._tasks and len(found) < MAX_DEPTH:
            found.append(task := self._tasks[task.parent])
        return found


def _is_shielded(row: TaskRow) -> bool:
    return decode_headers(headers_of(row.optional) or b"{}").get(SHIELD_HEADER) == "on"
