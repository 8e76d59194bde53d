"""Complete the history events of a log entry with the values and the chunks of journals that are on disk."""

from collections.abc import Awaitable, Iterator, Sequence
from typing import Any

from raftq_cluster.core.field_types import has_stored_side_value
from raftq_cluster.core.outcomes import TaskRow, ValueRow
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.tables.history import HistoryEvent
from raftq_cluster.history.recorder import OMITTED


def rows_on_disk(events: Sequence[HistoryEvent]) -> list[ValueRow]:
    """Return the last row of each event's task, and the chunks of its journal, if their values are on disk."""
    return [row for event in events for row in _rows_of(event) if _is_on_disk(row)]


async def with_values(
    events: Sequence[HistoryEvent], loaded: Awaitable[Sequence[ValueRow | None]]
) -> list[HistoryEvent]:
    """Replace the ``rows_on_disk`` by the loaded ones. A damaged value stays a reference."""
    rows = iter(await loaded)
    return [_with_rows(event, rows) for event in events]


def _with_rows(event: HistoryEvent, loaded: Iterator[Any]) -> HistoryEvent:
    rows: list[Any] = [next(loaded) or row if _is_on_disk(row) else row for row in _rows_of(event)]
    if event.journal is not None:
        event = event._replace(journal=event.journal._replace(chunks=tuple(rows[1:])))
    return event._replace(after=rows[0]) if event.after else event._replace(before=rows[0])


def _rows_of(event: HistoryEvent) -> tuple[ValueRow, ...]:
    task = event.after or event.before
    return (task,) if event.journal is None else (task, *event.journal.chunks)


def _is_on_disk(row: ValueRow) -> bool:
    if isinstance(row.value, Stored):
        return row.value is not OMITTED
    return isinstance(row, TaskRow) and has_stored_side_value(row.optional)
