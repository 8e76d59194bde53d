"""Check that job arguments and results survive the JSON round trip: detect data loss, and preserve time zones.

A worker decodes the arguments by the type hints of the job's function. So a ``Dog`` that is passed as ``animal:
Animal`` would arrive without the fields that only dogs have. To find such data loss before the job is stored,
:mod:`raftq.jobs.serialization.arguments` encodes the original, decodes it again, and calls :func:`compare` with this
copy. That walks through both values in lockstep. Results are checked in the same way.

Only the following pairs are compared. A *record* is a dataclass, attrs class, msgspec struct or pydantic model.
Records are recognised by the attributes of their classes, because attrs and pydantic may not be installed.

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

Any other pair counts as a conversion that the type hint asks for, such as a string to a ``UUID`` or a list to a set,
and is accepted unchecked. There are two exceptions: a conversion to or from None, and one from a string to bytes.

JSON stores only the UTC offset of a time, so a time in ``Europe/Berlin`` would arrive as one in ``+01:00``, and be an
hour off after you add half a year. So the names of the zones are stored beside the value, and restored after decoding.
For the argument ``trip=Trip(stops=[noon_in_berlin])``, they are ``{"Europe/Berlin": [["trip", "stops", 0]]}``.

A time keeps only its offset if no such path leads to it: in a set, in a dict's key, or under a key that is neither a
string nor an integer. The same holds in a dict that the type hint turns into an object.
"""

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, time
from functools import lru_cache
from typing import Any, Final

from raftq.wire.job_header import Zones

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

MAX_CLASSES_CACHED: Final = (
    1_000  # for caches by class, because programs can make classes without bound
)


def compare(original: Any, decoded: Any, path: list[str | int], zones: Zones) -> None:
    """Check that the copy ``decoded`` has all data of ``original``.

    One loss is not refused, because it can be undone: the name of a time zone is added to ``zones`` instead
    (:mod:`raftq.jobs.serialization.zones`).

    Raises:
        TypeError: something is missing or has changed. The message gives its path, such as ``trip.stops[0]``.
    """
    if original is decoded:
        return
    if decoded is None:
        raise TypeError(f"{_format_path(path)} would be lost")
    if original is None:
        raise _changed_error(original, decoded, path)
    cls: Any = type(original)  # Any, because mypy does not see that a class is hashable
    _comparison_of(cls)(original, decoded, path, zones)


@lru_cache(MAX_CLASSES_CACHED)
def _comparison_of(cls: Any) -> Callable[[Any, Any, list[str | int], Zones], None]:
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


def _compare_scalars(original: Any, decoded: Any, path: list[str | int], _zones: Zones) -> None:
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


def _compare_lists(original: Any, decoded: Any, path: list[str | int], zones: Zones) -> None:
    if not isinstance(decoded, list | tuple):
        return
    may_grow = hasattr(decoded, "_fields")  # a named tuple fills in its defaults
    if len(decoded) < len(original) or (len(decoded) > len(original) and not may_grow):
        raise _changed_error(original, decoded, path)
    for position, (item, decoded_item) in enumerate(zip(original, decoded, strict=False)):
        compare(item, decoded_item, [*path, position], zones)


def _compare_sets(original: Any, decoded: Any, path: list[str | int], _zones: Zones) -> None:
    """Check that each item is in the copy, unless the type hint has converted it to another class."""
    if not isinstance(decoded, set | frozenset) or original == decoded:
        return
    if len(original) != len(decoded):
        raise _changed_error(original, decoded, path)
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


def _compare_records(original: Any, decoded: Any, path: list[str | int], zones: Zones) -> None:
    """Compare a record with its copy, field by field. The copy must have the same class."""
    if isinstance(decoded, dict):
        _compare_record_with_dict(original, decoded, path, zones)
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
    for name, value in fields.items():
        compare(value, decoded_fields.get(name), [*path, name], zones)


def _compare_record_with_dict(
    original: Any, decoded: dict[str, Any], path: list[str | int], zones: Zones
) -> None:
    """Compare a record with the dict as which it arrives under a type hint such as ``Any``.

    The dict holds JSON types, such as a string for a date, so its values cannot be compared with the fields. A pydantic
    model can rebuild itself from them, and is compared with that. Of other records, only the fields whose names begin
    with ``_`` are looked for, because the encoder may leave them out; losses in nested values go unnoticed.
    """
    if hasattr(original, "model_validate"):
        with suppress(ValueError):  # the model refuses the dict, so there is nothing to compare
            _compare_records(original, type(original).model_validate(decoded), path, zones)
        return
    for name in fields_of(original) or ():
        if name.startswith("_") and name not in decoded:
            class_name = class_of(original).__name__
            raise TypeError(f"{_format_path(path)}: {name} of {class_name} would be lost")


def _compare_mappings(
    original: Mapping[Any, Any], decoded: Any, path: list[str | int], zones: Zones
) -> None:
    """Compare a mapping with what it was decoded as: another mapping, or a record."""
    if not isinstance(decoded, Mapping):
        _compare_mapping_with_record(original, decoded, path, zones)
        return
    if original.keys() != decoded.keys():
        _check_no_key_is_lost(original, decoded, path)
    # A key may be converted, such as 1 to "1", and is then found by its position. The encoder takes the order of the
    # underlying dict, which ``OrderedDict.move_to_end`` does not change.
    keys = dict.keys(original) if isinstance(original, dict) else original.keys()
    for key, key_at_same_position in zip(keys, decoded, strict=True):
        decoded_key = key if key in decoded else key_at_same_position
        if isinstance(key, str) and isinstance(decoded_key, bytes):
            raise _base64_error(path)
        compare(original[key], decoded[decoded_key], [*path, decoded_key], zones)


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
    original: Mapping[Any, Any], decoded: Any, path: list[str | int], zones: Zones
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
            compare(value, decoded_fields[key], [*path, key], zones)


def _compare_times(
    original: datetime | time, decoded: Any, path: list[str | int], zones: Zones
) -> None:
    """Compare two times, and record the named time zone of ``original`` if ``decoded`` has lost it."""
    if not isinstance(decoded, datetime | time):
        return
    if _comparison_key(original) != _comparison_key(decoded):
        raise _changed_error(original, decoded, path)
    if original.tzinfo is not decoded.tzinfo:
        record_zone(original, path, zones)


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


def is_record(value: Any) -> bool:
    """Return whether a value is a record."""
    return fields_of(value) is not None


def fields_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of a record by name, or None for any other value."""
    cls: Any = type(value)
    names = compared_field_names(cls)
    if names is None:
        return None
    fields = {name: getattr(value, name, None) for name in names}
    for attribute in ("model_extra", "__pydantic_private__"):  # pydantic keeps these apart
        fields |= getattr(value, attribute, None) or {}
    return fields


@lru_cache(MAX_CLASSES_CACHED)
def compared_field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the names of the fields to compare, or None if ``cls`` is not a class of records."""
    if hasattr(cls, "model_fields") and hasattr(cls, "model_validate"):  # pydantic
        return tuple(cls.model_fields)
    if hasattr(cls, "__struct_fields__"):  # msgspec
        return tuple(cls.__struct_fields__)
    is_dataclass = dataclasses.is_dataclass(cls)
    fields = dataclasses.fields(cls) if is_dataclass else getattr(cls, "__attrs_attrs__", None)
    if fields is None:
        return None
    return tuple([field.name for field in fields if _holds_data(field)])


def _holds_data(field: Any) -> bool:
    """Return False for a field that ``__init__`` or ``==`` leaves out. It usually holds a cache or a derived value."""
    return bool(field.init and getattr(field, "compare", getattr(field, "eq", True)))


def accepted_keys(record: Any) -> Iterator[str]:
    """Yield each key that may stand for a field of a record: the Python names and the JSON aliases."""
    cls = type(record)
    yield from fields_of(record) or ()
    yield from getattr(cls, "__dataclass_fields__", ())  # also those that ``fields_of`` leaves out
    # msgspec: renamed fields, and the field that names the class in a tagged union.
    yield from getattr(cls, "__struct_encode_fields__", ())
    struct_config = getattr(cls, "__struct_config__", None)
    if tag_field := getattr(struct_config, "tag_field", None):
        yield tag_field
    # pydantic: computed fields and aliases.
    yield from getattr(cls, "model_computed_fields", ())
    for field in getattr(cls, "model_fields", {}).values():
        yield from map(str, filter(None, (field.alias, field.validation_alias)))


def class_of(value: Any) -> type[Any]:
    """Return the class of a value; for a generic pydantic model, the class without type parameters."""
    generic = getattr(type(value), "__pydantic_generic_metadata__", None) or {}
    cls: type[Any] = generic.get("origin") or type(value)
    return cls


_IGNORED_ZONES: Final = frozenset({"", "UTC"})


def record_zone(moment: datetime | time, path: list[str | int], zones: Zones) -> None:
    """Add the time at ``path`` to ``zones``, if its zone has a name and the path can be stored."""
    # zoneinfo has the name in ``key``, pytz in ``zone``.
    name = getattr(moment.tzinfo, "key", None) or getattr(moment.tzinfo, "zone", None) or ""
    is_storable = all(isinstance(step, str | int) and not isinstance(step, bool) for step in path)
    if is_storable and name not in _IGNORED_ZONES:
        zones.setdefault(name, []).append(path)
