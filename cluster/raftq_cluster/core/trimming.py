"""Omit trailing default fields from tuples, so that adding a field does not change the encoding of existing data.

During a rolling upgrade, old and new nodes must write and hash the same bytes (see ``rules``). So all code that encodes
or hashes an operation first passes it through :func:`trimmed_operation`. Code that only builds operations need not trim
them. Tuples in the state are trimmed by ``field_types.with_fields`` and ``SettingsRow.stored``.
"""

from collections.abc import Sequence
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.positions import INSERT_OPTIONAL, INSERT_OPTIONS, KIND

_REQUIRED: Final = object()  # the placeholder for a field without a default; equals no value


def defaults_of(named_tuple: Any) -> tuple[Any, ...]:
    """Return the default of each field of a named tuple class, in the form that :func:`trimmed` takes."""
    return tuple([named_tuple._field_defaults.get(name, _REQUIRED) for name in named_tuple._fields])


_OPTIONAL: Final = defaults_of(OptionalFields)
_INSERT_OPTIONS: Final = defaults_of(op.InsertOptions)
_CHANGE_OPTIONS: Final = defaults_of(op.ChangeOptions)
_DELETE_OPTIONS: Final = defaults_of(op.DeleteOptions)
_MORE: Final = defaults_of(op.More)
_CONFIGURE: Final = defaults_of(op.Configure)


def is_default(value: Any, default: Any) -> bool:
    """Return whether a field is unused. An empty list counts as ``()``."""
    return bool(value == default or (default == () and value == []))


def trimmed(fields: Any, defaults: tuple[Any, ...]) -> Any:
    """Return a plain tuple without the trailing fields that have their defaults.

    The first field is always kept, because the state machine may treat an empty tuple differently from a tuple of
    defaults. Trimming a tuple to nothing could make the nodes diverge: the node that proposes an operation applies it
    untrimmed, while the other nodes apply the trimmed copy.
    """
    last = len(fields) - 1
    while last > 0 and is_default(fields[last], defaults[last]):
        last -= 1
    return fields[: last + 1]


def trimmed_operation(operation: Any) -> Any:
    """Return an operation in the form that is logged: its nested tuples lose their trailing default fields."""
    kind = operation[KIND]
    if kind == op.MODIFY:
        _, header, claimant, inserts, changes, deletes, depends, more = operation
        return (
            kind,
            header,
            claimant,
            inserts and _trimmed_inserts(inserts),
            changes and _with_trimmed_options(changes, _CHANGE_OPTIONS),
            deletes and _with_trimmed_options(deletes, _DELETE_OPTIONS),
            depends,
            more and trimmed(more, _MORE),
        )
    if kind == op.INSERT_COMMITTED:
        return kind, _trimmed_inserts(operation[-1])
    if kind == op.CHANGE_SETTINGS:
        return (*operation[:-1], trimmed(operation[-1], _CONFIGURE))
    return trimmed(operation, _CONFIGURE) if kind == op.CONFIGURE else operation


def _trimmed_inserts(inserts: Sequence[Any]) -> list[Any]:
    return [
        _trimmed_insert(insert) if insert[INSERT_OPTIONAL] or insert[INSERT_OPTIONS] else insert
        for insert in inserts
    ]


def _trimmed_insert(insert: Any) -> list[Any]:
    fields = list(insert)
    fields[INSERT_OPTIONAL] = trimmed(insert[INSERT_OPTIONAL], _OPTIONAL)
    if insert[INSERT_OPTIONS]:
        fields[INSERT_OPTIONS] = trimmed(insert[INSERT_OPTIONS], _INSERT_OPTIONS)
    return fields


def _with_trimmed_options(parts: Sequence[Any], defaults: tuple[Any, ...]) -> list[Any]:
    return [(*part[:-1], trimmed(part[-1], defaults)) if part[-1] else part for part in parts]
