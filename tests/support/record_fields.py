"""List the fields of any record, for tests that walk through all of them. A record is a struct or a named tuple."""

from typing import Any

from msgspec import Struct


def is_record(value: Any) -> bool:
    """Return whether a value is a record, or the class of one."""
    return hasattr(value, "__struct_fields__") or hasattr(value, "_fields")


def field_names(kind: Any) -> tuple[str, ...]:
    """Return the names of the fields of a record class, in the order of their declaration."""
    names: tuple[str, ...] = kind.__struct_fields__ if issubclass(kind, Struct) else kind._fields
    return names


def field_defaults(kind: Any) -> dict[str, Any]:
    """Return the default of each field of a record class that has one."""
    if not issubclass(kind, Struct):
        return dict(kind._field_defaults)
    return dict(zip(reversed(field_names(kind)), reversed(kind.__struct_defaults__), strict=False))


def field_values(record: Any) -> dict[str, Any]:
    """Return the fields of a record by name."""
    return {name: getattr(record, name) for name in field_names(type(record))}
