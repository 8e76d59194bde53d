"""Derive the types with which a node decodes documents without the users' values in them.

Decoding millions of items holds Python's global lock for seconds, also in a thread, and a leader would lose its
leadership. Skipping them takes a tenth of that (``scripts/bench dense-values``). The ``raftq`` command uses these
types too, so that it prints numbers with all their digits.
"""

from functools import cache
from types import UnionType
from typing import Any, Final, TypeVar, Union, get_args, get_origin

from msgspec import Raw, Struct, defstruct, field, structs

T = TypeVar("T")

_VALUE_HINTS: Final = (Any, list[Any], dict[str, Any])


def with_raw_values(type_: type[T]) -> type[T]:
    """Return a struct's subclass in which each ``Any``, ``list[Any]`` and ``dict[str, Any]`` is ``Raw``, at any depth.

    So such a field accepts any JSON. A missing one keeps its default. A type without such fields is returned as it is.
    """
    return _raw_struct(type_)  # type: ignore[arg-type,return-value]


def _raw_hint(hint: Any) -> Any:
    if hint in _VALUE_HINTS:
        return Raw
    origin = get_origin(hint)
    if origin in (list, dict):
        return origin[tuple(map(_raw_hint, get_args(hint)))]
    if origin in (Union, UnionType):
        members = tuple(map(_raw_hint, get_args(hint)))
        return Raw if Raw in members and members != get_args(hint) else Union[members]  # noqa: UP007 - a tuple
    if not (isinstance(hint, type) and issubclass(hint, Struct)):
        return hint
    return _raw_struct(hint)


@cache
def _raw_struct(base: type[Struct]) -> type[Struct]:
    changed = [
        (
            info.name,
            raw,
            field(  # type: ignore[call-overload]
                name=info.encode_name, default=info.default, default_factory=info.default_factory
            ),
        )
        for info in structs.fields(base)
        if (raw := _raw_hint(info.type)) != info.type
    ]
    # Keyword-only fields would move to the end of an array.
    kw_only = not base.__struct_config__.array_like
    return defstruct(base.__name__, changed, bases=(base,), kw_only=kw_only) if changed else base
