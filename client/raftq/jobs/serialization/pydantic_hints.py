"""Find the type hints that only pydantic can validate, such as ``PositiveInt`` or a union of models.

msgspec decodes all others. It passes each model in them to pydantic, so a model can be beside a job or a struct.
"""

import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

from msgspec import Struct

from raftq.jobs.serialization.round_trip import MAX_CLASSES_CACHED

_PACKAGES: Final = ("pydantic", "annotated_types")  # the second has pydantic's constraints


def adapter_of(hint: Any) -> Any:
    """Return a ``TypeAdapter`` if the hint needs one, or else None. Raise TypeError if pydantic does not support it."""
    if "pydantic" not in sys.modules:
        return None
    try:
        return _adapter_of(hint)
    except TypeError:  # its metadata may be unhashable
        return _adapter_of.__wrapped__(hint)


@lru_cache(MAX_CLASSES_CACHED)
def _adapter_of(hint: Any) -> Any:
    if not any(map(_needs_adapter, _parts_of(hint, set()))):
        return None
    pydantic = sys.modules["pydantic"]
    with suppress(pydantic.PydanticUserError):  # a class with fields has a configuration of its own
        # msgspec encodes bytes as Base64.
        return pydantic.TypeAdapter(hint, config={"val_json_bytes": "base64"})
    try:
        return pydantic.TypeAdapter(hint)
    except pydantic.PydanticUserError as error:
        raise TypeError(f"pydantic cannot validate {hint}: {error}") from None


def _parts_of(hint: Any, seen: set[type]) -> Iterator[Any]:
    """Yield a hint, and the hints and the metadata in it, but not those of a model's fields or a job's result."""
    yield hint
    origin = get_origin(hint) or hint
    parts = [] if getattr(origin, "__module__", "").startswith("raftq.") else [*get_args(hint)]
    if isinstance(origin, type) and origin not in seen:
        seen.add(origin)
        if is_dataclass(origin) or issubclass(origin, Struct | dict | tuple):
            parts += get_type_hints(origin, include_extras=True).values()
    for name in ("__supertype__", "__value__"):  # of a NewType and of a ``type`` statement
        if hasattr(origin, name) and origin not in seen:
            seen.add(origin)
            parts.append(getattr(origin, name))
    for part in parts:
        yield from _parts_of(part, seen)


def _needs_adapter(part: Any) -> bool:
    if get_origin(part) in (Union, UnionType):
        members = [member for member in get_args(part) if member is not NoneType]
        return len(members) > 1 and any(
            hasattr(it, "model_validate") for it in _parts_of(part, set())
        )
    has_schema = hasattr(part, "__get_pydantic_core_schema__") or hasattr(
        part, "__pydantic_fields__"
    )
    is_of_pydantic = has_schema or type(part).__module__.startswith(_PACKAGES)
    return is_of_pydantic and not hasattr(part, "model_validate")
