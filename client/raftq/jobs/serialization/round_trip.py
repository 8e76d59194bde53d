"""Compare a value with the copy that its receiver would get, to detect data loss before the value is stored. Pure.

A receiver decodes a value by its type hint. So a ``Dog`` that is passed as ``animal: Animal`` would arrive without the
fields that only dogs have. :func:`compare` walks through both values in lockstep, and compares these pairs:

    original       copy               what must hold
    list, tuple    list, tuple        no item is lost or changed
    set            set                the same
    mapping        mapping            no key is lost, and no value is changed
    mapping        record             each key names a field
    record         record             the class is the same, and no field is changed
    record         dict               no private field is lost; for pydantic, no field at all
    time           time               it is the same moment
    number         number             they are equal
    other          the same class     they are equal

Any other pair counts as a conversion that the type hint asks for, such as a string to a ``UUID`` or a list to a set.
These are refused: a conversion to or from None, one from a string to bytes, and, where the value is known to have the
type of its hint already, one that leaves it as JSON, such as a date under the hint ``str | date``.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, time
from functools import lru_cache
from typing import Any, Final

from raftq.jobs.serialization.meta import zone_name_of
from raftq.jobs.serialization.records import (
    MAX_CLASSES_CACHED,
    accepted_keys,
    class_of,
    compared_field_names,
    fields_of,
    is_record,
)

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NUMBERS: Final = {int, float}


@dataclass(slots=True)
class _Walk:
    is_typed: bool  # whether the current part has the type of its hint, and so needs no conversion
    has_conversion: bool = False


def compare(original: Any, decoded: Any, name: str, *, is_typed: bool = False) -> bool:
    """Check that the copy ``decoded`` has all data of ``original``. Return whether it also has the same classes.

    Raises:
        TypeError: something is missing or has changed. The message gives its path, such as ``trip.stops[0]``.
    """
    walk = _Walk(is_typed)
    _compare(original, decoded, [name], walk)
    return not walk.has_conversion


def _compare(original: Any, decoded: Any, path: list[str | int], walk: _Walk) -> None:
    if original is decoded:
        return
    if decoded is None:
        raise TypeError(f"{_format_path(path)} would be lost")
    if original is None:
        raise _changed_error(original, decoded, path)
    cls: Any = type(original)  # Any, because mypy does not see that a class is hashable
    if cls is not type(decoded) and not _is_same_kind(original, decoded):
        walk.has_conversion = True
        if walk.is_typed and type(decoded) in (str, dict) and original != decoded:
            raise _changed_error(original, decoded, path)
    _comparison_of(cls)(original, decoded, path, walk)


def _is_same_kind(original: Any, decoded: Any) -> bool:
    return class_of(original) is class_of(decoded) or {type(original), type(decoded)} == _NUMBERS


@lru_cache(MAX_CLASSES_CACHED)
def _comparison_of(cls: Any) -> Callable[[Any, Any, list[str | int], _Walk], None]:
    """Choose how values of a class are compared."""
    if issubclass(cls, datetime | time):
        return _compare_times
    if compared_field_names(cls) is not None:
        return _compare_records
    if issubclass(cls, Mapping):
        return _compare_mappings
    if issubclass(cls, set | frozenset):
        return _compare_sets
    return _compare_lists if issubclass(cls, list | tuple) else _compare_scalars


def _compare_scalars(original: Any, decoded: Any, path: list[str | int], _walk: _Walk) -> None:
    """Compare two numbers, or two values of the same class."""
    if type(original) is type(decoded):
        if getattr(type(original), "__eq__", None) is object.__eq__:
            return  # ``==`` only tests identity, so a copy always differs
    elif isinstance(original, str) and isinstance(decoded, bytes):
        raise _base64_error(path)
    elif not (isinstance(original, int | float) and isinstance(decoded, int | float)):
        return  # a conversion
    try:
        differs = bool(original != decoded and original == original)  # noqa: PLR0124 - NaN differs from itself
    except Exception:  # noqa: BLE001 - comparing arrays yields no single bool
        return
    if differs:
        raise _changed_error(original, decoded, path)


def _compare_lists(original: Any, decoded: Any, path: list[str | int], walk: _Walk) -> None:
    if not isinstance(decoded, list | tuple):
        return
    may_grow = hasattr(decoded, "_fields")  # a named tuple fills in its defaults
    if len(decoded) < len(original) or (len(decoded) > len(original) and not may_grow):
        raise _changed_error(original, decoded, path)
    for position, (item, decoded_item) in enumerate(zip(original, decoded, strict=False)):
        _compare(item, decoded_item, [*path, position], walk)


def _compare_sets(original: Any, decoded: Any, path: list[str | int], walk: _Walk) -> None:
    """Check that each item is in the copy, unless the type hint has converted it to another class."""
    if not isinstance(decoded, set | frozenset) or original == decoded:
        return
    if len(original) != len(decoded):
        raise _changed_error(original, decoded, path)
    walk.has_conversion = True
    decoded_classes = set(map(type, decoded))
    decoded_times = {_comparison_key(item) for item in decoded if isinstance(item, datetime)}
    for item in original - decoded:
        if isinstance(item, datetime) and _comparison_key(item) in decoded_times:
            continue
        has_changed = type(item) in decoded_classes  # as opposed to converted
        is_read_as_base64 = isinstance(item, str) and bytes in decoded_classes
        # A record that was converted to another class may lack fields.
        if has_changed or is_read_as_base64 or is_record(item):
            raise TypeError(f"{_format_path(path)}: {item!r} would arrive as something else")


def _compare_records(original: Any, decoded: Any, path: list[str | int], walk: _Walk) -> None:
    """Compare a record with its copy, field by field. The copy must have the same class."""
    if isinstance(decoded, dict):
        _compare_record_with_dict(original, decoded, path, walk)
        return
    fields, decoded_fields = fields_of(original) or {}, fields_of(decoded)
    if decoded_fields is None:  # converted to something other than a record
        return
    if class_of(original) is not class_of(decoded):
        lost = [name for name in fields if name not in decoded_fields]
        without = f", without {', '.join(lost)}" if lost else ""
        sent, received = class_of(original).__name__, class_of(decoded).__name__
        raise TypeError(
            f"{_format_path(path)}: this {sent} would arrive as {received}{without}, because the type hint says so;"
            f" write {sent} there"
        )
    # pydantic has converted the fields that were set.
    was_typed, validated = walk.is_typed, getattr(original, "__pydantic_fields_set__", ())
    for name, value in fields.items():
        walk.is_typed = was_typed or name in validated
        _compare(value, decoded_fields.get(name), [*path, name], walk)
    walk.is_typed = was_typed


def _compare_record_with_dict(
    original: Any, decoded: dict[str, Any], path: list[str | int], walk: _Walk
) -> None:
    """Compare a record with the dict as which it arrives under a type hint such as ``Any``.

    The dict holds JSON types, such as a string for a date, so its values cannot be compared with the fields. A pydantic
    model can rebuild itself from them, and is compared with that. Of other records, only the fields whose names begin
    with ``_`` are looked for, because the encoder may leave them out; losses in nested values go unnoticed.
    """
    if hasattr(original, "model_validate"):
        with suppress(ValueError):  # the model refuses the dict, so there is nothing to compare
            _compare_records(original, type(original).model_validate(decoded), path, walk)
        return
    for name in fields_of(original) or ():
        if name.startswith("_") and name not in decoded:
            class_name = class_of(original).__name__
            raise TypeError(f"{_format_path(path)}: {name} of {class_name} would be lost")


def _compare_mappings(
    original: Mapping[Any, Any], decoded: Any, path: list[str | int], walk: _Walk
) -> None:
    """Compare a mapping with what it was decoded as: another mapping, or a record."""
    if not isinstance(decoded, Mapping):
        _compare_mapping_with_record(original, decoded, path, walk)
        return
    if original.keys() != decoded.keys():
        walk.has_conversion = True
        _check_no_key_is_lost(original, decoded, path)
    # A key may be converted, such as 1 to "1", and is then found by its position. The encoder takes the order of the
    # underlying dict, which ``OrderedDict.move_to_end`` does not change.
    keys = dict.keys(original) if isinstance(original, dict) else original.keys()
    for key, key_at_same_position in zip(keys, decoded, strict=True):
        decoded_key = key if key in decoded else key_at_same_position
        if isinstance(key, str) and isinstance(decoded_key, bytes):
            raise _base64_error(path)
        _compare(original[key], decoded[decoded_key], [*path, decoded_key], walk)


def _check_no_key_is_lost(
    original: Mapping[Any, Any], decoded: Mapping[Any, Any], path: list[str | int]
) -> None:
    """Check a copy that has other keys than the original.

    A ``TypedDict`` drops the keys that it does not declare, and the error names such a key. A hint that converts keys
    can merge two of them, such as ``"1"`` and ``"1.0"`` for ``dict[float, …]``, and then the copy is shorter.
    """
    has_string_keys = all(isinstance(key, str) for key in decoded)
    lost = [key for key in original if isinstance(key, str) and key not in decoded]
    if has_string_keys and lost:
        raise TypeError(
            f"{_format_path(path)}: its type hint has no {lost[0]}, which would be lost"
        )
    if len(original) != len(decoded):
        raise _changed_error(original, decoded, path)


def _compare_mapping_with_record(
    original: Mapping[Any, Any], decoded: Any, path: list[str | int], walk: _Walk
) -> None:
    """Compare a mapping with the record that its type hint has made of it. Each key must name a field."""
    decoded_fields = fields_of(decoded)
    if decoded_fields is None:
        return
    for key in map(str, original):
        if key not in accepted_keys(decoded):
            class_name = class_of(decoded).__name__
            raise TypeError(f"{_format_path(path)}: {class_name} has no field {key}")
    # The record's validators may change values on purpose. So compare only a field whose value is itself a record.
    for key, value in original.items():
        if is_record(decoded_fields.get(key)):
            _compare(value, decoded_fields[key], [*path, key], walk)


def _compare_times(
    original: datetime | time, decoded: Any, path: list[str | int], _walk: _Walk
) -> None:
    """Compare two times. Only a zone with a name or a fixed offset can be restored."""
    if not isinstance(decoded, datetime | time):
        return
    if _comparison_key(original) != _comparison_key(decoded):
        raise _changed_error(original, decoded, path)
    zone = original.tzinfo
    if zone is not None and zone.utcoffset(None) is None and not zone_name_of(original):
        raise TypeError(
            f"{_format_path(path)}: its time zone has no name, and would be lost; use zoneinfo.ZoneInfo or UTC"
        )


def _comparison_key(moment: datetime | time) -> object:
    """Return what to compare of a time. ``==`` will not do: across zones, it is false in the repeated hour of DST."""
    if isinstance(moment, time):
        return moment.replace(tzinfo=None)
    return moment if moment.utcoffset() is None else moment - _EPOCH


def _changed_error(original: Any, decoded: Any, path: list[str | int]) -> TypeError:
    return TypeError(f"{_format_path(path)}: {original!r:.100} would arrive as {decoded!r:.100}")


def _base64_error(path: list[str | int]) -> TypeError:
    """Return the error for a string under the type hint ``bytes``, which the decoder would read as Base64."""
    return TypeError(f"{_format_path(path)}: Expected `bytes`, got `str`")


def _format_path(path: list[str | int]) -> str:
    first, *rest = path
    steps = [f"[{step}]" if isinstance(step, int) else f".{step}" for step in rest]
    return f"{first}{''.join(steps)}"
