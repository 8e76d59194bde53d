"""Index workflows by function and age, so that listing one page takes the same time however many workflows exist.

The index is derived from the tasks, so snapshots do not contain it. Operations in the log never read it.

Each function has several sorted lists, called *sections*. A workflow is in exactly one of them:

- ``AWAITS_DROPPED``, if it waits for a signal whose last value was not accepted because of a wrong type.
- ``AWAITS_SIGNAL``, if it waits for signals and the first case does not apply.
- Otherwise, the section named after the role of its queue, such as "work".

Because the sections do not overlap, the index costs only one pointer per workflow. The sections let a listing find the
few workflows that have failed or wait for a signal, without scanning the others.
"""

from collections.abc import Iterator, Sequence
from heapq import merge
from operator import attrgetter
from typing import Any, Final

from raftq.wire.names import work_queue_of
from raftq_cluster.core.tables.containers.sorted_list import SortedList
from raftq_cluster.core.tables.store.overhead import SECTION_BYTES, WORKFLOW_BYTES, Overhead
from raftq_cluster.core.tables.task import Task

AWAITS_SIGNAL: Final = "awaits_signal"
AWAITS_DROPPED: Final = "awaits_dropped"
# These byte patterns find fields in a workflow's status (``raftq.wire.journal.entries.Waits``) without parsing it. A
# pattern can also match other text in the status, so a reader must decode the status to be sure.
_SIGNALS_FIELD: Final = b'"signals":'
DROPPED_FIELD: Final = b'"dropped":['

position_of: Final = attrgetter("created", "id")
"""Returns a workflow's sort key for listings. The key never changes, and is also available in the job history."""


def _live_section(status: bytes) -> str:
    if _SIGNALS_FIELD not in status:
        return "work"
    return AWAITS_DROPPED if DROPPED_FIELD in status else AWAITS_SIGNAL


class WorkflowIndex:
    """An index of all workflows.

    ``functions`` maps each function to its sections: non-empty sorted lists of workflows in a similar state.
    """

    __slots__ = ("_overhead", "functions")

    def __init__(self, overhead: Overhead) -> None:
        self._overhead = overhead
        self.functions: dict[str, dict[str, SortedList[Task]]] = {}

    def add(self, task: Task, status: bytes) -> None:
        """Index a workflow by its current queue and status."""
        name: str = task.queue.role
        if name == "work":
            name = _live_section(status)
        sections = self.functions.setdefault(work_queue_of(task.queue.name), {})
        if name not in sections:
            sections[name] = SortedList(position_of)
            self._overhead.size_bytes += SECTION_BYTES
        sections[name].add(task)
        self._overhead.size_bytes += WORKFLOW_BYTES

    def remove(self, task: Task) -> None:
        """Undo ``add``. Call this before the task's queue changes."""
        function = work_queue_of(task.queue.name)
        sections = self.functions[function]
        name: str = task.queue.role
        if name not in sections or not sections[name].discard(task):
            name = AWAITS_SIGNAL
            if name not in sections or not sections[name].discard(task):
                name = AWAITS_DROPPED
                sections[name].remove(task)
        self._overhead.size_bytes -= WORKFLOW_BYTES
        if not sections[name].size:
            del sections[name]
            self._overhead.size_bytes -= SECTION_BYTES
            if not sections:
                del self.functions[function]

    def change_status(self, task: Task, old: bytes, new: bytes) -> None:
        """Move a workflow to the section for its new status."""
        if _live_section(old) != _live_section(new):
            self.remove(task)
            self.add(task, new)

    def before(self, function: str, names: Sequence[str], position: Any) -> Iterator[Task]:
        """Yield a function's workflows that are older than ``position``, the newest first.

        Only the index sections in ``names`` are read. Do not change any task during the iteration.
        """
        sections = self.functions.get(function, {})
        lists = [sections[name].before(position) for name in names if name in sections]
        return iter(merge(*lists, key=position_of, reverse=True))
