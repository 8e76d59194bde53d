"""Store the outcome for an idempotency key in little memory, so that a retry gets the same response.

An outcome is stored as a number that identifies its class (its *kind*), and a tuple of its fields. Snapshots use the
same form. Most fields are lists of rows, and a large request can have a thousand almost equal rows. So a list is stored
by columns, and a column whose items are all equal is reduced to one item. A row then takes about 60 bytes instead of
350. For example:

    List of rows                              Stored form
    []                                        ()
    [("a", 1, "/mail")]                       ("a", 1, "/mail")
    [("a", 1, "/mail"), ("b", 1, "/mail")]    (("a", "b"), 1, "/mail")

The first column is never reduced to one item. So a reader can tell several rows from one row by whether the first item
is a tuple. Because a tuple always means a column, no field of a row may be a tuple. ``TaskRow.optional`` is therefore
flattened into the row. Values, headers and error texts are not stored.
"""

from collections.abc import Sequence
from itertools import repeat
from typing import Any, Final, NamedTuple, TypeAlias

from raftq_cluster.core import outcomes
from raftq_cluster.core.field_types import OptionalFields, content_bytes, needs_of, with_fields
from raftq_cluster.core.outcomes import Outcome, TaskRow

_ROW_BYTES: Final = 350  # estimated memory of a single row without its strings
_ITEM_BYTES: Final = 40  # estimated memory of one value in a column
_FAILED_BYTES: Final = 200  # estimated memory of one item of ``Refused.failed``
_NO_VALUE: Final = (b"",)
# To save memory, a stored outcome has this placeholder instead of each task's error text. When the request is retried,
# ``handlers/idempotency`` replaces the placeholder with the real text, taken from the request or from the task.
_OMITTED: Final = "?"

Fields: TypeAlias = tuple[Any, ...]


class _Shape(NamedTuple):
    """Describes how to store the rows of one class, such as ``TaskRow``."""

    type: Any
    value_position: int = -1  # the index of the field ``value``, or -1 if there is none
    # The indexes of the string fields that can be long, and therefore count toward the estimated size.
    text_positions: tuple[int, ...] = ()


_TASK_VALUE: Final = TaskRow._fields.index("value")
_TASKS: Final = _Shape(
    TaskRow,
    value_position=_TASK_VALUE,
    text_positions=(TaskRow._fields.index("after"),),
)
_DOCS: Final = _Shape(outcomes.DocRow, value_position=outcomes.DocRow._fields.index("value"))
_SETS: Final = _Shape(outcomes.SetRow)
_POSTED: Final = _Shape(outcomes.Posted)
_LOST: Final = _Shape(outcomes.LostTask)

# A kind is the number under which a class of outcomes is stored. Only the kinds that code refers to have constants;
# ``OUTCOMES`` lists all.
CLAIMED: Final = 1
MODIFIED: Final = 2
REFUSED: Final = 6
REPLAYED_CLAIM: Final = 9
# Maps each kind to ``(outcome class, row shapes)``, with one shape for each field that holds rows. Never change the
# meaning of a kind, because these numbers are stored in snapshots and exports.
OUTCOMES: Final[dict[int, tuple[type, tuple[_Shape, ...]]]] = {
    CLAIMED: (outcomes.Claimed, (_TASKS,)),
    MODIFIED: (outcomes.Modified, (_TASKS, _TASKS, _DOCS, _DOCS, _SETS, _POSTED)),
    3: (outcomes.Renewed, (_TASKS, _LOST)),
    4: (outcomes.Settled, (_TASKS,)),
    5: (outcomes.Done, ()),
    REFUSED: (outcomes.Refused, ()),
    8: (outcomes.DocsClaimed, (_SETS, _DOCS)),
    REPLAYED_CLAIM: (outcomes.ClaimReplayed, (_TASKS,)),
}
_ONLY_DELETES: Final = (MODIFIED, (), 0)  # the packed outcome of a modification that only deletes
_KINDS: Final = {type_: (kind, shapes) for kind, (type_, shapes) in OUTCOMES.items()}


def pack_outcome(outcome: Any) -> tuple[int, Fields, int]:
    """Return an outcome's kind, its fields in compact form, and their estimated size in bytes."""
    # Shortcuts for the most common outcomes: only deletes, one insert, or a claim of one task.
    if type(outcome) is outcomes.Modified:
        inserted = outcome[0]
        if len(inserted) <= 1 and not any(outcome[1:]):
            if not inserted:
                return _ONLY_DELETES
            row = inserted[0]
            return MODIFIED, (_stored_task(row, len(row.optional)),), _ROW_BYTES + len(row.after)
    elif type(outcome) is outcomes.Claimed and len(outcome.tasks) == 1:
        row = outcome.tasks[0]
        # A claimed task waits for no other tasks, so its ``after`` is empty and adds nothing to the size.
        return CLAIMED, (_stored_task(row, len(row.optional)),), _ROW_BYTES

    kind, shapes = _KINDS[type(outcome)]
    if kind == REFUSED:
        return _pack_refusal(outcome)

    # The loop below expects each field of the outcome to be a list of rows. ``Settled`` is different: it is a tuple
    # that holds a single row. So use that whole tuple as one list of rows.
    row_lists = (outcome,) if type(outcome) is outcomes.Settled else outcome
    size_bytes = 0
    fields: list[Fields] = []
    for shape, rows in zip(shapes, row_lists, strict=True):
        if not rows:
            fields.append(())
            continue
        trimmed = rows
        if shape is _TASKS:
            optional_count = max([len(row.optional) for row in rows])
            trimmed = [_stored_task(row, optional_count) for row in rows]
        packed, more_bytes = _pack(shape, trimmed)
        fields.append(packed)
        size_bytes += more_bytes
    # Drop trailing empty fields, since most modifications have no docs.
    while kind == MODIFIED and not fields[-1]:
        fields.pop()
    return kind, tuple(fields), size_bytes


def _pack_refusal(refused: outcomes.Refused) -> tuple[int, Fields, int]:
    code, detail, failed, limit_name, limit = refused
    parts = tuple([tuple(part) for part in failed])
    return REFUSED, (code, detail, parts, limit_name, limit), _FAILED_BYTES * len(parts)


def _stored_task(row: TaskRow, optional_count: int) -> Fields:
    """Return a task's row as a flat tuple, without its value, headers and error text.

    The tuple ends with exactly ``optional_count`` optional fields, so that all rows of a list have the same length.
    """
    if row.err:
        row = row._replace(err=_OMITTED)
    stored: Fields = (
        row[:_TASK_VALUE] + _NO_VALUE + row[_TASK_VALUE + 1 : outcomes.OPTIONAL_POSITION]
    )
    if not optional_count:
        return stored
    optional: Fields = row.optional
    if len(optional) != optional_count or content_bytes(optional) or needs_of(optional):
        emptied = OptionalFields(*optional)._replace(
            headers=b"", needs="", job_header=b"", result=b""
        )
        optional = emptied[:optional_count]
    return stored + optional


def unpack_outcome(kind: int, fields: Fields) -> Outcome:
    """Rebuild an outcome from the result of :func:`pack_outcome`. Its rows have no values.

    Raises:
        KeyError, IndexError, TypeError, ValueError: ``kind`` is not in ``OUTCOMES``, or ``fields`` is malformed.
    """
    type_, shapes = OUTCOMES[kind]
    if kind == REFUSED:
        code, detail, parts, limit_name, limit = fields
        return outcomes.Refused(
            code, detail, tuple(map(_unpack_failed_part, parts)), limit_name, limit
        )
    if kind == MODIFIED:
        # ``pack_outcome`` has dropped the trailing empty fields, so drop their shapes too.
        shapes = shapes[: len(fields)]
    rows = [_unpack(shape, packed) for shape, packed in zip(shapes, fields, strict=True)]
    if type_ is outcomes.Settled:
        ((row,),) = rows
        return outcomes.Settled(row)
    outcome: Outcome = type_(*rows)
    return outcome


def _pack(shape: _Shape, rows: Sequence[Any]) -> tuple[Fields, int]:
    """Return the stored form of one row or several, and its estimated size in bytes."""
    _, value_position, text_positions = shape
    count = len(rows)
    if count == 1:
        row = tuple(rows[0])
        if value_position >= 0 and row[value_position]:
            row = row[:value_position] + _NO_VALUE + row[value_position + 1 :]
        return row, _ROW_BYTES + sum([len(row[position]) for position in text_positions])
    columns = list(zip(*rows, strict=True))
    size_bytes = _ROW_BYTES + _ITEM_BYTES * count
    for position in text_positions:
        if any(columns[position]):
            size_bytes += sum(map(len, columns[position]))
    stored: list[Any] = [columns[0]]
    for position, column in enumerate(columns[1:], 1):
        if position == value_position:
            stored.append(b"")
        elif column.count(column[0]) == count:
            stored.append(column[0])
        else:
            stored.append(column)
            size_bytes += _ITEM_BYTES * count
    return tuple(stored), size_bytes


def _unpack(shape: _Shape, packed: Fields) -> tuple[Any, ...]:
    if not packed:
        return ()
    first = packed[0]
    if type(first) is not tuple:  # a single row
        return (_unpack_row(shape, packed),)
    columns = [column if type(column) is tuple else repeat(column, len(first)) for column in packed]
    rows = zip(*columns, strict=True)
    return tuple([_unpack_row(shape, row) for row in rows])


def _unpack_row(shape: _Shape, stored: Fields) -> Any:
    if shape is _TASKS:
        optional = stored[outcomes.OPTIONAL_POSITION :]
        stored = (*stored[: outcomes.OPTIONAL_POSITION], with_fields(optional))
    return shape.type._make(stored)


def _unpack_failed_part(fields: Fields) -> outcomes.Failed:
    is_doc = len(fields) == len(outcomes.FailedDoc._fields)
    return outcomes.FailedDoc(*fields) if is_doc else outcomes.FailedPart(*fields)
