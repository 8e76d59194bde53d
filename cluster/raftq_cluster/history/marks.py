"""Complete the marks of a log entry with the values and the chunks of journals that are on disk."""

from collections.abc import Awaitable, Iterator, Sequence
from typing import Any

from raftq_cluster.core.outcomes import ValueRow
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.tables.history import Mark
from raftq_cluster.history.recorder import OMITTED


def rows_on_disk(marks: Sequence[Mark]) -> list[ValueRow]:
    """Return the last row of each mark's task, and the chunks of its journal, if their values are on disk."""
    return [row for mark in marks for row in _rows_of(mark) if _is_on_disk(row)]


async def with_values(
    marks: Sequence[Mark], loaded: Awaitable[Sequence[ValueRow | None]]
) -> list[Mark]:
    """Replace the ``rows_on_disk`` by the loaded ones. A damaged value stays a reference."""
    rows = iter(await loaded)
    return [_with_rows(mark, rows) for mark in marks]


def _with_rows(mark: Mark, loaded: Iterator[Any]) -> Mark:
    rows: list[Any] = [next(loaded) or row if _is_on_disk(row) else row for row in _rows_of(mark)]
    if mark.journal is not None:
        mark = mark._replace(journal=mark.journal._replace(chunks=tuple(rows[1:])))
    return mark._replace(after=rows[0]) if mark.after else mark._replace(before=rows[0])


def _rows_of(mark: Mark) -> tuple[ValueRow, ...]:
    return (mark.after or mark.before, *(() if mark.journal is None else mark.journal.chunks))


def _is_on_disk(row: ValueRow) -> bool:
    return type(row.value) is Stored and row.value is not OMITTED
