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

from collections.abc import Iterable, Sequence
from itertools import repeat, starmap
from typing import Any, Final, TypeAlias

from msgspec.structs import astuple

from raftq_cluster.core import outcomes
from raftq_cluster.core.field_types import with_fields, without_contents
from raftq_cluster.core.outcomes import (
    OPTIONAL_POSITION,
    DocRow,
    LostTask,
    Outcome,
    Posted,
    SetRow,
    TaskRow,
)

_ROW_BYTES: Final = 350  # estimated memory of a single row without its strings
_ITEM_BYTES: Final = 40  # estimated memory of one value in a column
_FAILED_BYTES: Final = 200  # estimated memory of one item of ``Refused.failed``
# To save memory, a stored outcome has this placeholder instead of each task's error text. When the request is retried,
# ``handlers/idempotency`` replaces the placeholder with the real text, taken from the request or from the task.
_OMITTED: Final = "?"

Fields: TypeAlias = tuple[Any, ...]


# A kind is the number under which a class of outcomes is stored. Only the kinds that code refers to have constants;
# ``OUTCOMES`` lists all.
CLAIMED: Final = 1
MODIFIED: Final = 2
SETTLED: Final = 4
REFUSED: Final = 6
REPLAYED_CLAIM: Final = 9
# Maps each kind to ``(outcome class, row classes)``, with one row class for each field that holds rows. Never change
# the meaning of a kind, because these numbers are stored in snapshots and exports.
OUTCOMES: Final[dict[int, tuple[type, tuple[type, ...]]]] = {
    CLAIMED: (outcomes.Claimed, (TaskRow,)),
    MODIFIED: (outcomes.Modified, (TaskRow, TaskRow, DocRow, DocRow, SetRow, Posted)),
    3: (outcomes.Renewed, (TaskRow, LostTask)),
    SETTLED: (outcomes.Settled, (TaskRow,)),
    5: (outcomes.Done, ()),
    REFUSED: (outcomes.Refused, ()),
    8: (outcomes.DocsClaimed, (SetRow, DocRow)),
    REPLAYED_CLAIM: (outcomes.ClaimReplayed, (TaskRow,)),
}
_KINDS: Final = {outcome_class: kind for kind, (outcome_class, _) in OUTCOMES.items()}


def pack_outcome(outcome: Any) -> tuple[int, Fields, int]:
    """Return an outcome's kind, its fields in compact form, and their estimated size in bytes."""
    kind = _KINDS[type(outcome)]
    if kind == REFUSED:
        return _pack_refusal(outcome)
    fields = [(outcome.row,)] if kind == SETTLED else list(astuple(outcome))
    size_bytes = used = 0
    for position, rows in enumerate(fields):
        if rows:
            fields[position], more_bytes = _pack(rows)
            size_bytes += more_bytes
            used = position + 1
    # Drop trailing empty fields, since most modifications have no docs.
    return kind, tuple(fields[:used] if kind == MODIFIED else fields), size_bytes


def _pack_refusal(refused: outcomes.Refused) -> tuple[int, Fields, int]:
    parts = tuple(map(astuple, refused.failed))
    fields = (refused.code, refused.detail, parts, refused.limit_name, refused.limit)
    return REFUSED, fields, _FAILED_BYTES * len(parts)


def _pack(rows: Sequence[Any]) -> tuple[Fields, int]:
    """Return the stored form of one row or several of the same class, and its estimated size in bytes."""
    size_bytes = _ROW_BYTES
    row_class = type(rows[0])
    if row_class is TaskRow and len(rows) == 1:  # a shortcut for the usual outcome
        (row,) = rows
        return _stored_task(row), size_bytes + len(row.after)
    if row_class is TaskRow:
        return _pack_columns(
            _task_columns(rows), size_bytes + sum([len(row.after) for row in rows])
        )
    if row_class is Posted:
        # ``needs_fork`` came with ``rules.KEEPS_SIGNALS``. Storing it when it is unused would change old digests.
        count = None if any(row.needs_fork for row in rows) else -1
        flat = [astuple(row)[:count] for row in rows]
    else:
        flat = [astuple(row._replace(value=b"") if row_class is DocRow else row) for row in rows]
    if len(flat) == 1:
        return flat[0], size_bytes
    return _pack_columns(zip(*flat, strict=True), size_bytes)


def _pack_columns(full_columns: Iterable[Fields], size_bytes: int) -> tuple[Fields, int]:
    """Reduce the columns of several rows, and add the size of the remaining items to ``size_bytes``."""
    first, *others = full_columns
    columns = [first, *[each[0] if each.count(each[0]) == len(each) else each for each in others]]
    whole_columns = sum([type(column) is tuple for column in columns])
    return tuple(columns), size_bytes + _ITEM_BYTES * len(first) * whole_columns


def _task_columns(rows: Sequence[TaskRow]) -> Iterable[Fields]:
    """Like ``_stored_task``, for the columns of several rows. Their optional fields are padded to one length."""
    columns = dict(
        zip(TaskRow.__struct_fields__, zip(*map(astuple, rows), strict=True), strict=True)
    )
    columns["value"] = (b"",) * len(rows)
    columns["err"] = tuple([err and _OMITTED for err in columns["err"]])
    optional = columns.pop("optional")
    count = max(map(len, optional))
    padded = map(without_contents, optional, repeat(count)) if count else ()
    return [*columns.values(), *zip(*padded, strict=True)]


def _stored_task(row: TaskRow) -> Fields:
    """Return a task's row as a flat tuple, without its value, headers and error text."""
    stored = astuple(row._replace(value=b"", err=row.err and _OMITTED))[:OPTIONAL_POSITION]
    return stored + without_contents(row.optional, len(row.optional)) if row.optional else stored


def unpack_outcome(kind: int, fields: Fields) -> Outcome:
    """Rebuild an outcome from the result of :func:`pack_outcome`. Its rows have no values.

    Raises:
        KeyError, IndexError, TypeError, ValueError: ``kind`` is not in ``OUTCOMES``, or ``fields`` is malformed.
    """
    outcome_class, row_classes = OUTCOMES[kind]
    if kind == REFUSED:
        code, detail, parts, limit_name, limit = fields
        return outcomes.Refused(
            code, detail, tuple(map(_unpack_failed_part, parts)), limit_name, limit
        )
    if kind == MODIFIED:  # ``pack_outcome`` has dropped the trailing empty fields
        row_classes = row_classes[: len(fields)]
    rows = list(starmap(_unpack, zip(row_classes, fields, strict=True)))
    if kind == SETTLED:
        ((row,),) = rows
        return outcomes.Settled(row)
    outcome: Outcome = outcome_class(*rows)
    return outcome


def _unpack(row_class: type, packed: Fields) -> tuple[Any, ...]:
    if not packed:
        return ()
    first = packed[0]
    if type(first) is not tuple:  # a single row
        return (_unpack_row(row_class, packed),)
    columns = [column if type(column) is tuple else repeat(column, len(first)) for column in packed]
    rows = zip(*columns, strict=True)
    return tuple([_unpack_row(row_class, row) for row in rows])


def _unpack_row(row_class: type, stored: Fields) -> Any:
    if row_class is TaskRow:
        stored = (*stored[:OPTIONAL_POSITION], with_fields(stored[OPTIONAL_POSITION:]))
    return row_class(*stored)


def _unpack_failed_part(fields: Fields) -> outcomes.Failed:
    is_doc = len(fields) == len(outcomes.FailedDoc.__struct_fields__)
    return outcomes.FailedDoc(*fields) if is_doc else outcomes.FailedPart(*fields)
