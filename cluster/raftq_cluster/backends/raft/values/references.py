"""Find the references to values on disk in outcomes, query results and snapshot records, and replace them. Pure."""

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.snapshots.snapshot import TASK_KINDS, Record
from raftq_cluster.core.stored_value import Stored, Value

Reference: TypeAlias = tuple[str, Stored]  # with the id of its task
Replace: TypeAlias = Callable[[Stored], Value]

_VALUE: Final = TaskRow._fields.index("value")
_new: Final = tuple.__new__


def in_result(result: Any) -> list[Reference]:
    """Return the references of all task rows within nested tuples and lists, in order."""
    found: list[Reference] = []
    _collect((result,), found)
    return found


def _collect(items: Iterable[Any], found: list[Reference]) -> None:
    for item in items:
        if type(item) is TaskRow:
            if type(value := item[_VALUE]) is Stored:
                found.append((item[0], value))
        elif isinstance(item, (tuple, list)) and item:
            _collect(item, found)


def replace_in_result(result: Any, replace: Replace) -> Any:
    """Return a copy of nested tuples and lists, in which the references of task rows are replaced."""
    kind = type(result)
    if kind is TaskRow:
        return _new(TaskRow, _replaced(result, replace))
    if kind is list:
        return [replace_in_result(item, replace) for item in result]
    if isinstance(result, tuple):
        return _new(kind, [replace_in_result(item, replace) for item in result])
    return result


def in_records(records: Iterable[Record]) -> list[Reference]:
    """Return the references of task records, in order. A task's fields are the last item of its record."""
    return [
        (record[-1][0], value)
        for record in records
        if record[0] in TASK_KINDS and type(value := record[-1][_VALUE]) is Stored
    ]


def replace_in_records(records: Iterable[Record], replace: Replace) -> list[Record]:
    """Return the records with the references of tasks replaced. ``replace`` is called in the order of the records."""
    return [
        (*record[:-1], _replaced(record[-1], replace)) if record[0] in TASK_KINDS else record
        for record in records
    ]


def _replaced(row: tuple[Any, ...], replace: Replace) -> tuple[Any, ...]:
    value = row[_VALUE]
    if type(value) is not Stored:
        return row
    return (*row[:_VALUE], replace(value), *row[_VALUE + 1 :])


def omit(_stored: Stored) -> bytes:
    """Replace a reference by an empty value."""
    return b""
