"""Complete the marks of a log entry with what the state machine leaves out: journals, and values on disk."""

from collections.abc import Awaitable, Sequence

from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.patterns import INTERNAL_SUFFIXES
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.tables.docs import DocStore
from raftq_cluster.core.tables.history import Mark
from raftq_cluster.history.recorder import OMITTED
from raftq_cluster.history.workflows import with_journals


def recorded(marks: Sequence[Mark], docs: DocStore) -> Sequence[Mark]:
    """Return the marks that the history records, with the journals of their workflows."""
    public = [mark for mark in marks if not mark.before.queue.endswith(INTERNAL_SUFFIXES)]
    return with_journals(public, docs)


def rows_on_disk(marks: Sequence[Mark]) -> list[TaskRow]:
    """Return the last row of each mark whose value is on disk."""
    return [row for mark in marks if _is_on_disk(row := mark.after or mark.before)]


async def with_values(
    marks: Sequence[Mark], loaded: Awaitable[Sequence[TaskRow | None]]
) -> list[Mark]:
    """Replace the ``rows_on_disk`` by the loaded ones. A damaged value stays a reference."""
    rows = iter(await loaded)
    result = []
    for mark in marks:
        row = next(rows) if _is_on_disk(mark.after or mark.before) else None
        if row is None:
            result.append(mark)
        else:
            result.append(mark._replace(after=row) if mark.after else mark._replace(before=row))
    return result


def _is_on_disk(row: TaskRow) -> bool:
    return type(row.value) is Stored and row.value is not OMITTED
