"""Validate the shape of operations and records that come from other nodes or from export files.

They are checked once, before they are logged or restored. A malformed operation or record could make the state machine
raise on every node, possibly long after it was accepted. Only types and bounds are checked here; the state machine
refuses well-formed operations that make no sense.

The checks are generated from the type annotations in ``core``: ``operations``, ``outcomes`` and the table of records in
``snapshots.snapshot``. msgspec runs them in 0.1 to 0.3 µs per operation; plain Python takes 1 to 2.3 µs.

The data consists of plain tuples, so ``type_of`` translates each declared type into one that msgspec can check:

    declared                                   checked as
    a named tuple, such as ``Target``          a tuple with exactly its fields
    one whose first field is its kind          an array with that number as its tag, which selects it in a union
    ``TaskRow``                                an array that may lack its last field; see ``TaskRow.stored``
    ``Configure``, and a record of settings    an array that may end after the pattern or any setting
    a union of named tuples without tags       any tuple; ``_check_stored_outcome`` checks those of ``Refused.failed``
    a named tuple or ``tuple[()]``             an array that may end after any of its fields
    ``Annotated[int, Bounds(…)]`` and so on    the type with that constraint; see ``core.field_types``
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from types import GenericAlias, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from raftq.wire.queue_settings import RATE_PATTERN
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import RATE_MARKER, Bounds
from raftq_cluster.core.outcomes import Refused, TaskRow
from raftq_cluster.core.positions import IMPORT_RECORDS, KIND
from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.snapshots.export import EXPORTED
from raftq_cluster.core.stored_value import Value
from raftq_cluster.core.tables.stored_outcomes import unpack_outcome

# Position of the outcome's number in a ``KEY`` record; the outcome's fields follow it.
_KEY_OUTCOME: Final = 5


class _Layout(NamedTuple):
    """The declared fields of a named tuple."""

    tag: int | None  # the number in its first field, if that field is its kind
    fields: Sequence[Any]  # the types of its other fields


@cache
def type_of(declared: Any) -> Any:
    """Turn the declared type of a field into the one that msgspec checks."""
    if tuple[()] in get_args(declared):  # as in ``Header | tuple[()]``
        group, _ = get_args(declared)
        return _array_type(group.__name__, required=(), optional=_layout_of(group).fields)
    if declared == Value:
        return bytes  # a reference from outside could name the value of another task
    if _is_named_tuple(declared):
        return _named_tuple_type(declared)
    build = _TYPE_BUILDERS.get(get_origin(declared))
    return declared if build is None else build(get_args(declared))


def _is_named_tuple(declared: Any) -> bool:
    return hasattr(declared, "_fields")


def _layout_of(named_tuple: Any) -> _Layout:
    hints = list(get_type_hints(named_tuple, include_extras=True).values())
    if hints and get_origin(hints[0]) is Annotated:
        _, annotation = get_args(hints[0])
        if type(annotation) is int:  # as in ``kind: Annotated[int, CLAIM]``
            return _Layout(tag=annotation, fields=hints[1:])
    return _Layout(tag=None, fields=hints)


def _named_tuple_type(declared: Any) -> Any:
    tag, fields = _layout_of(declared)
    if declared in (TaskRow, op.Configure):
        end = -1 if declared is TaskRow else -len(declared._field_defaults)
        return _array_type(declared.__name__, required=fields[:end], optional=fields[end:], tag=tag)
    if tag is not None:
        return _array_type(declared.__name__, required=fields, tag=tag)
    return _tuple_type(fields)


def _tuple_type(items: Iterable[Any]) -> Any:
    return GenericAlias(tuple, tuple(map(type_of, items)))


def _array_type(
    name: str, *, required: Sequence[Any], optional: Sequence[Any] = (), tag: int | None = None
) -> Any:
    """Build the msgspec type of an array: the ``tag`` if there is one, the required fields, and the optional ones."""
    fields = []
    for position, declared in enumerate((*required, *optional), 1):
        default = msgspec.NODEFAULT if position <= len(required) else None
        fields.append((f"field_{position}", type_of(declared), default))
    return msgspec.defstruct(
        name, fields, array_like=True, forbid_unknown_fields=True, gc=False, tag=tag
    )


def _union_type(options: Sequence[Any]) -> Any:
    arrays = list(filter(_is_named_tuple, options))
    if len(arrays) > 1 and _layout_of(arrays[0]).tag is None:
        # msgspec cannot distinguish untagged arrays in a union, so each such field needs a check of its own.
        return tuple[Any, ...]
    return Union[tuple(map(type_of, options))]  # noqa: UP007 - the members are computed at run time


def _constrained_type(arguments: Sequence[Any]) -> Any:
    """Return the msgspec type for the arguments of ``Annotated``: a range, a rate, or a set of allowed values."""
    type_, constraint = arguments
    if isinstance(constraint, Bounds):
        return Annotated[type_, msgspec.Meta(ge=constraint.minimum, le=constraint.maximum)]
    if constraint == RATE_MARKER:
        return Annotated[type_, msgspec.Meta(pattern=RATE_PATTERN)]
    return Literal[constraint]  # a tuple of the allowed values


_TYPE_BUILDERS: Final[Mapping[Any, Callable[[Sequence[Any]], Any]]] = {
    Annotated: _constrained_type,
    Union: _union_type,
    UnionType: _union_type,
    Sequence: lambda items: _tuple_type((*items, ...)),
    tuple: _tuple_type,
}


class _Segment(msgspec.Struct, array_like=True, gc=False):
    """A wrapper for speed: msgspec caches its analysis of a class, but analyses a list type on each call (18 µs)."""

    operations: list[type_of(op.Proposed)]  # type: ignore[valid-type] # the type is computed at run time


def _record_type(kind: int) -> Any:
    fields = get_args(snapshot.RECORDS[kind])
    end = 1 if kind in (snapshot.SETTING, snapshot.OLD_SETTINGS) else len(fields)
    return _array_type(f"Record{kind}", required=fields[:end], optional=fields[end:], tag=kind)


_RECORDS: Final = {kind: _record_type(kind) for kind in snapshot.RECORDS}
_SNAPSHOT_CHUNK: Final = list[Union[tuple(_RECORDS.values())]]  # type: ignore[misc] # noqa: UP007 - dynamic
_EXPORTED_RECORDS: Final = tuple([_RECORDS[number] for number in EXPORTED])
_EXPORT_CHUNK: Final = list[Union[tuple(_EXPORTED_RECORDS)]]  # type: ignore[misc] # noqa: UP007 - dynamic
# Without ``builtin_types``, msgspec would accept a string for a bytes field and decode it as Base64.
_convert: Final = partial(msgspec.convert, builtin_types=(bytes,))


def check_segment(operations: Sequence[Any]) -> None:
    """Check the operations of one segment of a log entry (see ``entries``), as ``decode_segment`` returns them.

    Raises:
        CodecError: an operation is malformed, or an import step shares its segment with other operations.
    """
    try:
        _convert((operations,), _Segment)
    except msgspec.ValidationError as error:
        raise CodecError(f"malformed operations: {error}") from None
    for logged in operations:
        operation: Any = op.Uploaded(*logged).operation if logged[KIND] == op.UPLOADED else logged
        if operation[KIND] == op.IMPORT:
            # ``Machine`` tests only at the start of a segment whether an import is in progress.
            if len(operations) > 1:
                raise CodecError("an import step must be alone in its segment")
            check_export(operation[IMPORT_RECORDS])
        elif operation[KIND] == op.MOVE_PREFIX:
            check_export(op.MovePrefix(*operation).records)


def check_export(records: Sequence[Any]) -> None:
    """Check records of an export that ``decode_chunk`` has returned.

    Raises:
        CodecError: a record is malformed.
    """
    _check(records, _EXPORT_CHUNK)


def check_snapshot(records: Sequence[Any]) -> None:
    """Check records of a snapshot that another node has sent, like :func:`check_export`.

    A chunk that begins with the head of an unknown snapshot version is not checked, because its records may have other
    shapes. ``core.restore`` rejects such a snapshot with an error that names the version.
    """
    first: Any = records[0] if records else ()
    is_head = type(first) is tuple and len(first) > 1 and first[0] == snapshot.HEAD
    if not is_head or first[1] == snapshot.VERSION:
        _check(records, _SNAPSHOT_CHUNK)


def _check(records: Sequence[Any], type_: Any) -> None:
    try:
        _convert(records, type_)
        for record in records:
            if record[0] == snapshot.KEY:
                _check_stored_outcome(*record[_KEY_OUTCOME:])
    except msgspec.ValidationError as error:
        raise CodecError(f"malformed records: {error}") from None


def _check_stored_outcome(number: int, fields: Any) -> None:
    """Check the outcome that a ``KEY`` record stores for an idempotency key."""
    try:
        outcome: Any = unpack_outcome(number, fields)
    except (KeyError, IndexError, TypeError, ValueError) as error:
        raise CodecError(f"malformed records: not a stored outcome: {error}") from None
    parts: Sequence[Any] = outcome.failed if isinstance(outcome, Refused) else ()
    for row in (outcome, *parts):
        _convert(row, type_of(row.__class__))
