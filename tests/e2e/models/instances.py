"""Generate values for type hints, and describe a value so exactly that any change shows.

The values have what JSON loses: unset fields, any member of a union, named time zones, and dates under ``Any``.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from random import Random
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
)
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import AnyUrl, BaseModel
from typing_extensions import get_type_hints, is_typeddict

MAX_DEPTH = 4  # of records; deeper ones have only their required fields, and empty collections
UNTYPED_DATE = date(1999, 1, 2)  # occurs only under ``Any``, so it arrives as a string
_NOON = datetime(2030, 7, 1, 12, 0, 0, 123_456, UTC)
_LEAVES: dict[Any, list[Any]] = {
    NoneType: [None],
    bool: [False, True],
    int: [0, 1, 7, -1, 2**53 + 1],
    float: [0.0, 1.0, 0.1, 1e-7, 1e22],
    str: ["", "text", "7", "null", "NaN", "2030-07-01", 'a "ü"\n\\ 😀'],
    bytes: [b"", b"text", b"\xff\xfe\x00"],
    Decimal: [Decimal("1.10"), Decimal(7)],
    UUID: [UUID(int=7)],
    date: [_NOON.date()],
    datetime: [_NOON, _NOON.replace(tzinfo=None), _NOON.astimezone(ZoneInfo("Europe/Berlin"))],
    timedelta: [timedelta(), timedelta(days=400, microseconds=1)],
    AnyUrl: ["https://example.org/a?b=c"],
    Any: [None, 1, 1.0, True, "text", [1, "a"], {"a": {"b": None}}, {"at": UNTYPED_DATE}],
}


def generate(hint: Any, random: Random, depth: int = 0) -> Any:
    """Return a value for a hint. Raises if the hint is unknown, or a validator refuses the value."""
    origin, args = get_origin(hint) or hint, get_args(hint)
    if origin in (Union, UnionType):
        return generate(random.choice(args), random, depth)
    if origin in (Annotated, Required, NotRequired) or hasattr(origin, "__value__"):
        return generate(getattr(origin, "__value__", None) or args[0], random, depth)
    if origin is object or isinstance(origin, TypeVar):
        origin = Any
    if origin is Literal or origin in _LEAVES or issubclass(origin, Enum):
        return random.choice(args or _LEAVES.get(origin) or list(origin))
    if is_typeddict(origin) or issubclass(origin, BaseModel):
        return (_typed_dict if is_typeddict(origin) else _model)(origin, random, depth + 1)
    return _collection(origin, args, random, depth)


def _collection(origin: type, args: tuple[Any, ...], random: Random, depth: int) -> Any:
    size = random.randrange(3) if depth < MAX_DEPTH else 0
    if issubclass(origin, Mapping):
        key, item = args or (str, Any)
        key = str if key is Any else key
        return {generate(key, random): generate(item, random, depth) for _ in range(size)}
    if origin is tuple and args and ... not in args:
        return tuple(generate(item, random, depth) for item in args)
    if not issubclass(origin, Iterable):
        raise TypeError(f"no values for {origin}")
    items = [generate(args[0] if args else Any, random, depth) for _ in range(size)]
    return origin(items) if origin in (tuple, set, frozenset) else items


def _fields(hints: dict[str, Any], required: set[str], random: Random, depth: int) -> Any:
    share = min(0.6, 6 / (len(hints) + 1)) if depth < MAX_DEPTH else 0
    chosen = [name for name in hints if name in required or random.random() < share]
    return {name: generate(hints[name], random, depth) for name in chosen}


def _typed_dict(cls: Any, random: Random, depth: int) -> Any:
    hints = get_type_hints(cls, include_extras=True)
    marked = {name for name, hint in hints.items() if get_origin(hint) is Required}
    return _fields(hints, marked | cls.__required_keys__, random, depth)


def _model(cls: type[BaseModel], random: Random, depth: int) -> BaseModel:
    cls.model_rebuild()
    fields = {field.alias or name: field for name, field in cls.model_fields.items()}
    hints = {name: field.annotation for name, field in fields.items()}
    if cls.model_config.get("extra") == "allow":
        hints["added_by_the_server"] = Any
    required = {name for name, field in fields.items() if field.is_required()}
    return cls(**_fields(hints, required, random, depth))


def facts(value: Any, *, is_exact: bool = True) -> dict[str, Any]:
    """Return the classes and the leaves of a value by path. ``is_exact`` adds the set fields and the time zones."""

    def walk(part: Any, path: str) -> Iterator[tuple[str, Any]]:
        part = part.isoformat() if part == UNTYPED_DATE else part
        # A validator of LangChain puts this subclass into a ``str`` field, and reading a result runs no validator.
        part = str(part) if type(part).__name__ == "TextAccessor" else part
        yield f"type({path})", type(part)
        if isinstance(part, BaseModel):
            fields = {name: vars(part).get(name) for name in type(part).model_fields}
            # pydantic writes extra fields whether or not they count as set, and the SDKs do not count them.
            yield f"{path}.model_fields_set", is_exact and fields.keys() & part.model_fields_set
            for name, item in (fields | (part.model_extra or {})).items():
                yield from walk(item, f"{path}.{name}")
        elif isinstance(part, dict | list | tuple):
            for key, item in part.items() if isinstance(part, dict) else enumerate(part):
                yield from walk(item, f"{path}[{key!r}]")
        elif isinstance(part, datetime):
            yield path, (part.isoformat(), is_exact and getattr(part.tzinfo, "key", ""))
        else:
            yield path, part

    return dict(walk(value, "value"))
