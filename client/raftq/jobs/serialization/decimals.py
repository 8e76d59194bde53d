"""Give a ``Decimal`` all digits of a JSON number. Pure.

Stored JSON is parsed without a type, which rounds each fraction to a float, and pydantic rounds even if it parses the
text itself. So this module finds the floats that a type hint reads as a ``Decimal``, and replaces each with its digits
as a string. That is how Python stores a ``Decimal``, so only the values of other programs need it.
"""

import json as json_text
from collections.abc import Iterable
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache, reduce
from itertools import chain, repeat
from operator import getitem, iadd
from typing import Any, Final, TypeAlias, get_args

from raftq.jobs.serialization.hints import Hint
from raftq.jobs.serialization.json_types import decode_custom
from raftq.jobs.serialization.reader import Reader
from raftq.jobs.serialization.records import IMMUTABLE, MAX_CLASSES_CACHED
from raftq.model.values import cached_value

Source: TypeAlias = tuple[Any, ...]
"""The JSON text from which a value was parsed, followed by the keys that lead to the value."""

_EACH: Final = None
_parse_digits: Final = json_text.JSONDecoder(parse_float=str, parse_int=str).decode


def with_digits(json: Any, hint: Hint, source: Source) -> Any:
    """Return ``json``, or a copy that has the stored digits in place of each float that ``hint`` reads as a Decimal.

    Raises:
        TypeError: the hint would round a number, but would not read a string as a ``Decimal``.
    """
    if type(json) is str or not (source and (layout := _layout_of(hint)).has_float(json)):
        return json
    return layout.restored(
        json, reduce(getitem, source[1:], _parse_digits(str(source[0], "utf-8")))
    )


class _Layout:
    """Where the JSON of one type hint may have a Decimal."""

    def __init__(self, hint: Hint) -> None:
        self._hint = hint
        options = [*_options_of(hint)]
        classes = {option.origin for option in options}
        self._is_decimal = Decimal in classes and classes.isdisjoint((float, Any))
        self._is_text = str in classes
        self._members = [option for option in options if option.origin not in IMMUTABLE]

    @cached_value
    def places(self) -> "list[tuple[Any, Any, _Layout]]":
        """For each part that may have a Decimal: ``dict`` or ``list``, its key, index or ``_EACH``, and its layout."""
        parts = chain(*(_parts_of(member) for member in self._members if member.has_decimal))
        return [(kind, key, _layout_of(hint)) for kind, key, hint in parts if hint.has_decimal]

    def has_float(self, json: Any) -> bool:
        """Return False if no float in a value can be read as a Decimal."""
        if type(json) is float:
            return self._is_decimal
        for kind, key, part in self.places:
            if type(json) is not kind:
                continue
            if kind is list or key is _EACH:
                if part.has_any_float(_column([json], kind, key)):
                    return True
            elif type(item := json.get(key)) is not str and part.has_float(item):
                return True
        return False

    def has_any_float(self, values: list[Any]) -> bool:
        """Like :meth:`has_float`, for many values. The loops over them run in C."""
        if self._is_decimal:
            try:
                "".join(values)  # the fastest way to see that all are strings
            except TypeError:
                if float in set(map(type, values)):
                    return True
        for kind, key, part in self.places if values else ():
            if part.has_any_float(_column(values, kind, key)):
                return True
        return False

    def restored(self, json: Any, digits: Any) -> Any:
        """Return a value for :func:`with_digits`. ``digits`` is the same JSON with each number as a string."""
        if type(json) is float and self._is_decimal:
            if self._is_text and Decimal(digits) != Decimal(repr(json)):
                raise TypeError(f"{digits:.40} would be rounded; remove str from its union")
            return json if self._is_text else digits
        if type(json) is not dict and type(json) is not list:
            return json
        copy = json.copy()
        keys = json if type(json) is dict else range(len(json))
        layout = self._member_for(json) if self._members[1:] else self
        for kind, key, part in layout.places:
            if type(json) is kind:
                for each in keys if key is _EACH else [key] if key in keys else ():
                    copy[each] = part.restored(json[each], digits[each])
        return copy

    def _member_for(self, json: Any) -> "_Layout":
        """Return the layout of the union's member that reads an array or an object."""
        chosen = type(_read(json, self._hint))

        def rank(member: Hint) -> tuple[bool, ...]:
            # Of equal members, pydantic prefers the one that takes a float as it is.
            return member.origin is not chosen, _read(json, member) is None, member.has_decimal

        return _layout_of(min(self._members, key=rank))


_layout_of: Final = lru_cache(MAX_CLASSES_CACHED)(_Layout)


def _column(values: list[Any], kind: type, key: Any) -> list[Any]:
    """Return what the dicts, or the lists, among ``values`` have under a key or an index."""
    try:
        if key is _EACH:
            return reduce(iadd, map(dict.values if kind is dict else list.copy, values), [])
        if kind is dict:
            return [*map(dict.get, values, repeat(key))]
    except TypeError:
        return _column([json for json in values if type(json) is kind], kind, key)
    return [json[key] for json in values if type(json) is list and key < len(json)]


def _read(json: Any, hint: Hint) -> Any:
    with suppress(TypeError):
        return Reader(decode_custom).read(json, hint)
    return None


def _parts_of(hint: Hint) -> Iterable[tuple[type, Any, Hint]]:
    """Yield the JSON container, the key or index, and the hint of each part of a record or a container."""
    config = getattr(hint.origin, "__struct_config__", None)
    fields = hint.fields or {}
    if getattr(config, "array_like", False) or (fields and issubclass(hint.origin, tuple)):
        first = int(getattr(config, "tag", None) is not None)
        yield from ((list, at, field.hint) for at, field in enumerate(fields.values(), first))
    for name, field in fields.items():
        yield from ((dict, key, field.hint) for key in {name, field.key, *field.aliases})
    if hint.origin is tuple and ... not in get_args(hint.type):
        yield from ((list, at, item) for at, item in enumerate(hint.args))
    elif not fields:
        yield dict if hasattr(hint.origin, "keys") else list, _EACH, hint.args[-1]


def _options_of(hint: Hint) -> Iterable[Hint]:
    """Yield ``hint.options``, with the options of its root in place of a pydantic ``RootModel``."""
    for option in hint.options:
        is_root = getattr(option.origin, "__pydantic_root_model__", False)
        yield from _options_of((option.fields or {})["root"].hint) if is_root else [option]
