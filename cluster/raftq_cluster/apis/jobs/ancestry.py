"""Read the ancestor workflows of the tasks in a bulk cancellation."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from raftq.wire import documents as wire
from raftq.wire.names import SHIELD_HEADER, is_done_queue
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import OptionalFields, headers_of
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.responses import decode_headers, task_document

# At most this many ancestors of a task are followed. The limit also prevents an endless loop if reused ids make a task
# its own ancestor.
MAX_DEPTH: Final = 100


class Ancestry:
    """The unfinished ancestors (parent, grandparent and so on) of some tasks.

    ``read`` also collects three sets of ids from those tasks and their ancestors:

    - ``shielded``: the child tasks that are protected from their parent's cancellation.
    - ``cleanup``: the tasks that have no parent, and clean up after a workflow.
    - ``cancelling``: the workflows that are being cancelled.
    """

    def __init__(self) -> None:
        self._tasks: dict[str, wire.Task] = {}
        self.shielded: set[str] = set()
        self.cleanup: set[str] = set()
        self.cancelling: set[str] = set()

    async def read(self, reader: ServiceApi, tasks: Sequence[wire.Task]) -> None:
        """Read the ancestors of ``tasks``, one generation at a time.

        Each given task that has a parent or a group is also read again. Its headers say whether it is shielded from
        cancellation, and the tasks are passed in without their headers.
        """
        self._tasks = {
            task.id: task for task in tasks if task.kind == "workflow" and not task.parent
        }
        grouped = await _unfinished(
            reader, {task.id for task in tasks if task.group and not task.parent}
        )
        self.cleanup = {row.id for row in grouped if is_cleanup(row)}
        ids = {task.id for task in tasks if task.parent}
        for _ in range(MAX_DEPTH + 1):
            if not ids:
                break
            now_ms = (await reader.read(queries.Time(), stale=True)).value
            rows = await _unfinished(reader, ids)
            found = {row.id: task_document(row, with_value=False, now_ms=now_ms) for row in rows}
            self._tasks |= found
            self.shielded |= {row.id for row in rows if _is_shielded(row)}
            self.cleanup |= {row.id for row in rows if is_cleanup(row)}
            ids = {task.parent for task in found.values() if task.parent} - self._tasks.keys()
        workflows = defaultdict[str, list[str]](list)  # the ids of the workflows in each queue
        for task in self._tasks.values():
            if task.kind == "workflow":
                workflows[task.queue].append(task.id)
        for queue, members in workflows.items():
            statuses = (await reader.read(queries.Statuses(queue, tuple(members)))).value
            self.cancelling |= {status.id for status in statuses if status.is_cancelling}

    def ancestors(self, task: wire.Task) -> list[wire.Task]:
        """Return a task's parent, the parent's parent and so on, at most ``MAX_DEPTH``."""
        found: list[wire.Task] = []
        while task.parent and task.parent in self._tasks and len(found) < MAX_DEPTH:
            found.append(task := self._tasks[task.parent])
        return found


async def _unfinished(reader: ServiceApi, ids: set[str]) -> list[TaskRow]:
    query = queries.Tasks("", "", tuple(sorted(ids)), len(ids), omit_values=True)
    rows = (await reader.read(query)).value if ids else []
    return [row for row in rows if not is_done_queue(row.queue)]


def is_cleanup(row: TaskRow) -> bool:
    """Return whether a task cleans up after a workflow, which does not wait for it."""
    return _is_shielded(row) and not OptionalFields(*row.optional).parent


def _is_shielded(row: TaskRow) -> bool:
    return decode_headers(headers_of(row.optional) or b"{}").get(SHIELD_HEADER) == "on"
