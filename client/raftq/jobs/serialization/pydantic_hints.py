"""Find the type hints that only pydantic can validate, such as ``PositiveInt`` or a union of models.

msgspec decodes all others. It passes each model in them to pydantic, so a model can be beside a job or a struct.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache, wraps
from types import NoneType, UnionType
from typing import Any, Final, TypeVar, Union, get_args, get_origin, get_type_hints

from msgspec import Struct

from raftq.jobs.serialization.records import MAX_CLASSES_CACHED, compared_field_names

T = TypeVar("T")

_PACKAGES: Final = ("pydantic", "annotated_types")  # the second has pydantic's constraints


def cached_by_hint(function: Callable[..., T]) -> Callable[..., T]:
    """Cache a function of a type hint, unless the hint has unhashable metadata.

    ``A | B`` equals ``B | A``, but their order decides which class a value gets. So it is part of the key.
    """
    cached = lru_cache(MAX_CLASSES_CACHED)(lambda _order, *args: function(*args))

    @wraps(function)
    def call(hint: Any, *others: object) -> T:
        try:
            hash(hint)
        except TypeError:
            return function(hint, *others)
        return cached(_order_of(hint), hint, *others)

    return call


def _order_of(hint: Any) -> object:
    parts = () if isinstance(hint, type) else getattr(hint, "__args__", ())
    return tuple(map(_order_of, parts)) or hint


@cached_by_hint
def is_plain(hint: Any) -> bool:
    """Return whether decoding by a hint runs no validator and fills in no default."""
    with suppress(NameError):
        return not any(_has_fields(it) or _needs_adapter(it) for it in _parts_of(hint, set()))
    return False


def _has_fields(part: Any) -> bool:
    cls: Any = get_origin(part) or part
    return isinstance(cls, type) and (
        compared_field_names(cls) is not None or hasattr(cls, "_fields")
    )


@cached_by_hint
def is_fully_typed(hint: Any) -> bool:
    """Return whether pydantic validates a hint, and no part of it accepts every value."""
    untyped = (Any, object, dict, list, tuple)
    return adapter_of(hint) is not None and not any(it in untyped for it in _parts_of(hint, set()))


def adapter_of(hint: Any) -> Any:
    """Return a ``TypeAdapter`` if the hint needs one, or else None. Raise TypeError if pydantic does not support it."""
    return _adapter_of(hint) if "pydantic" in sys.modules else None


@cached_by_hint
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
