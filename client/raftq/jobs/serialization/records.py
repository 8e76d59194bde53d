"""Read the fields of records: dataclasses, attrs classes, msgspec structs and pydantic models. Pure.

Records are recognised by the attributes of their classes, because attrs and pydantic may not be installed.
"""

import dataclasses
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

import msgspec

# For caches by class, because programs can make classes without bound.
MAX_CLASSES_CACHED: Final = 1_000


def is_model(cls: Any) -> bool:
    """Return whether a class is a pydantic model."""
    return hasattr(cls, "model_validate") and hasattr(cls, "model_fields")


def set_field(record: Any, name: str, value: object) -> None:
    """Assign a field without validation, even if the record is frozen."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, value)
    else:
        object.__setattr__(record, name, value)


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
    if is_model(cls):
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
