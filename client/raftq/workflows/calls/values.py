"""Convert the arguments and results of a workflow's calls to the forms that its journal stores. No I/O."""

import inspect
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from json import dumps
from types import FunctionType
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import UNSET, Raw

from raftq.errors import InvalidRequest
from raftq.jobs.serialization.alignment import parts_in, sets_in, sort_sets
from raftq.jobs.serialization.arguments import Result
from raftq.jobs.serialization.records import IMMUTABLE, copy_of, is_transparent
from raftq.jobs.serialization.stored_errors import NOT_JSON, to_json_types
from raftq.model.values import encode_json, encode_payload
from raftq.wire.formats import MalformedError, check_nesting
from raftq.wire.journal.entries import MAX_PAYLOAD_NESTING

# The limits of an outline: the short form of a call's arguments that the journal stores.
_OUTLINE_DEPTH: Final = 3
_OUTLINE_KEYS: Final = 20
_OUTLINE_ITEMS: Final = 3
_OUTLINE_CHARS: Final = 60
# The size limit of a whole outline. It is low because the outlines of many calls must fit into one journal entry.
_OUTLINE_BYTES: Final = 1_000
_JSON_TYPES: Final = str | int | float | dict | list | tuple | None


# --- calls --------------------------------------------------------------------------------------


class Argument(NamedTuple):
    """A step's argument, as :func:`copied`, :func:`comparable` and :func:`classes_in` return it."""

    copy: Any
    json: Any
    classes: set[type]


def copied(value: Any, parts: dict[int, Any] | None = None) -> Any:
    """Copy a step's argument, so that the step cannot change the workflow function's own value.

    A replay skips the step, and so would not repeat such a change. A value that cannot be copied is returned as it is.
    ``parts`` collects the copies of its containers and records.
    """
    with suppress(TypeError):
        return copy_of(value, parts)
    return value


def argument_of(value: object) -> Argument | None:
    """Return the forms of a step's argument, or None if it is not JSON."""
    if (json := to_json_types(value)) is NOT_JSON:
        return None
    parts: dict[int, Any] = {}
    copy = copied(value, parts)
    classes = set(map(type, parts.values()))
    # If copying has visited just the parts that count, and no set, the value needs no further walk.
    if copy is not value and all(map(is_transparent, classes)):
        return Argument(copy, json, classes)
    classes = classes_in(copy)
    has_sets = any(issubclass(cls, set | frozenset) for cls in classes)
    return Argument(copy, comparable(value, json) if has_sets else json, classes)


def classes_in(value: object) -> set[type]:
    """Return the classes of the containers and records in a value."""
    return set(map(type, parts_in(value)))


def comparable(value: object, json: object = UNSET) -> Any:
    """Return a value as JSON types with sorted sets, or ``NOT_JSON``. If it is already encoded, pass that as ``json``.

    Never deliver the result. A custom serializer can mislead this function into sorting a list.
    """
    json = to_json_types(value) if json is UNSET else json
    if json is NOT_JSON or not (sets := sets_in(value)):
        return json
    # Sort a copy, because ``json`` may be delivered, and shares the values of enums with their classes.
    copy = to_json_types(json)
    # msgspec cannot sort a set of mixed types, and does not see the sets in a pydantic model.
    if unpaired := sort_sets(value, copy, key=_sort_key):
        _sort_moved_sets(sets, unpaired)
    return copy


def _sort_key(item: Any) -> str:
    # With a comma after their last field, records keep their order if a deploy adds a field there.
    return ascii(item).replace("}", ",}")


def _sort_moved_sets(sets: list[Any], lists: list[list[Any]]) -> None:
    """Of the lists that a custom serializer has made, sort those that have the same items as one of ``sets``.

    Any other list must keep its order, or a replay could give the result of one call to another.
    """
    contents = set()
    for each in sets:
        # The first conversion leaves the value of an enum as it is.
        if (items := to_json_types(to_json_types(each))) is not NOT_JSON:
            sort_sets(each, items, key=_sort_key)
            contents.add(_content_of(items))
    for each in lists:
        if _content_of(each) in contents:
            each.sort(key=_sort_key)


def _content_of(items: list[Any]) -> tuple[str, ...]:
    return tuple(sorted(dumps(item, sort_keys=True) for item in items))


def listed(items: Iterable[Any]) -> list[Any]:
    """Return the items of a ``flow.map``. Refuse a set, because the order of the results would differ in a replay."""
    if isinstance(items, set | frozenset):
        raise TypeError("a set has another order in each process: pass sorted(items) to flow.map")
    return list(items)


def has_set(arguments: Iterable[object]) -> bool:
    """Return whether there is a set among the arguments, or in their lists, tuples and dicts. Records are skipped."""
    groups: list[Iterable[object]] = [arguments]
    seen = set()
    for group in groups:
        for part in [part for part in group if type(part) not in IMMUTABLE]:
            if isinstance(part, set | frozenset):
                return True
            if id(part) in seen:
                continue
            seen.add(id(part))
            if isinstance(part, dict):
                groups.append([*part.values()])
            elif isinstance(part, list | deque) or type(part) is tuple:  # a named tuple is a record
                groups.append([*part])
    return False


def comparable_chunk(chunk: object, text: Raw) -> Raw:
    """Return the form by which a replay recognizes an emitted chunk. ``text`` is the chunk's JSON."""
    if not sets_in(chunk):
        return text
    return Raw(msgspec.json.encode(comparable(chunk, msgspec.json.decode(text)), order="sorted"))


def label_of(value: object) -> str:
    """Return a placeholder for an argument that is not JSON. For a row of an ORM, it includes the primary key."""
    # Read ``__dict__`` directly, because accessing an attribute of a row may query its database.
    fields = getattr(value, "__dict__", {})
    key = fields.get("pk", fields.get("id"))
    return f"<object {key}>" if isinstance(key, int) else "<object>"


def outline(arguments: Mapping[str, Any]) -> Any:
    """Return a short form of JSON arguments. It is shown in the timeline, and compared to detect changed code."""
    for depth in range(_OUTLINE_DEPTH, 0, -1):
        short = _outline(arguments, depth)
        if len(msgspec.json.encode(short)) <= _OUTLINE_BYTES:
            return short
    return {}


def _outline(value: Any, depth: int) -> Any:
    # The encoder leaves the value of an enum as it is, even if that is a Decimal, a record or any other object.
    while not isinstance(value, _JSON_TYPES):
        json = comparable(value)
        value = label_of(value) if json is NOT_JSON else json
    if isinstance(value, str):
        return _outline_text(value)
    if isinstance(value, dict):
        if not depth or len(value) > _OUTLINE_KEYS:
            # The dict is too deep or too large, so omit all its fields. A replay compares only the fields that both the
            # old and the new outline have, so ``{}`` matches any dict, even if new code has added a field.
            return {}
        return {_outline(key, 0): _outline(item, depth - 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        if not depth or len(value) > _OUTLINE_ITEMS:
            return f"<{len(value)} items>"
        return [_outline(item, depth - 1) for item in value]
    # Store floats as text, because JSON cannot represent NaN.
    return repr(value) if isinstance(value, float) else value


def _outline_text(text: str) -> str:
    data = text.encode(errors="replace")
    if len(text) <= _OUTLINE_CHARS:
        return data.decode()
    return f"{data.decode()[:40]}…{blake2b(data, digest_size=6).hexdigest()}"


def outlines_match(recorded: Any, asked: Any) -> bool:
    """Return whether two outlines (shortened call arguments) agree in all fields that both have."""
    if isinstance(recorded, dict) and isinstance(asked, dict):
        return all(
            outlines_match(item, asked[key]) for key, item in recorded.items() if key in asked
        )
    if isinstance(recorded, list) and isinstance(asked, list):
        return len(recorded) == len(asked) and all(map(outlines_match, recorded, asked))
    # ``outline`` keeps fewer levels of nesting if the arguments are large. One outline may therefore have a list where
    # the other has only "<n items>". So also compare each side with the shortened form of the other.
    return bool(
        recorded == asked or _outline(recorded, 0) == asked or recorded == _outline(asked, 0)
    )


def digest_of(arguments: Mapping[str, Any], objects: Iterable[object] = ()) -> str:
    """Return a short hash of a call's inputs.

    The hash covers ``arguments``, and the JSON-serializable attributes of ``objects``. Those objects are the call's
    other inputs, such as closure variables and arguments that are not JSON. It ignores the order of dicts.
    """
    parts = [comparable(field) for each in objects for field in _fields_of(each)]
    inputs = [arguments, [part for part in parts if part is not NOT_JSON]]
    try:
        data = msgspec.msgpack.encode(inputs, order="deterministic")
    except (OverflowError, TypeError, UnicodeEncodeError):
        # The inputs have a huge integer, a lone surrogate, or an enum whose value is not JSON. This way is much slower.
        ordered = to_json_types(inputs, order="deterministic")
        text = ascii(inputs if ordered is NOT_JSON else ordered)
        data = re.sub(r" at 0x\w+", "", text).encode()  # an address differs in each process
    return blake2b(data, digest_size=4).hexdigest()


def captured_by(function: Any) -> list[object]:
    """Return the objects that a function captures: a method's ``self``, a closure's variables, and defaults."""
    if inspect.ismethod(function):
        return [function.__self__]
    if not isinstance(function, FunctionType):
        return [function]
    objects = list(function.__defaults__ or ())
    for cell in function.__closure__ or ():
        # Skip a closure variable that is not assigned yet. Reading its cell raises ValueError.
        with suppress(ValueError):
            objects.append(cell.cell_contents)
    return objects


def _fields_of(value: object) -> Iterable[object]:
    if callable(value) and hasattr(value, "__name__"):  # skip functions and classes
        return ()
    if hasattr(value, "__dict__"):
        return list(vars(value).values())
    if slots := getattr(value, "__slots__", ()):
        return [getattr(value, name, None) for name in slots]
    return [value]


# --- results ------------------------------------------------------------------------------------


def to_raw(value: object, max_bytes: int | None = None) -> Raw:
    """Encode a value as JSON text, and check that a journal entry can store it.

    Raises:
        TooLarge: the text exceeds ``max_bytes``. If that is None, the limit is ``MAX_PAYLOAD_BYTES``.
        InvalidRequest: the value contains NaN, or exceeds ``MAX_PAYLOAD_NESTING``.
    """
    text = encode_payload(value) if max_bytes is None else encode_json(value, max_bytes)
    try:
        check_nesting(bytes(text), MAX_PAYLOAD_NESTING)
    except MalformedError as error:
        raise InvalidRequest(str(error)) from None
    return text


def _checked_codec(function: Callable[..., Any]) -> Result:
    (codec := Result(function)).check_result()
    return codec


_cached_codec: Final = lru_cache(1_000)(_checked_codec)


def codec_of(function: Callable[..., Any]) -> Result:
    """Return the codec for a step function's results. Raise TypeError if its return type cannot be decoded.

    Closures are not cached, because that would keep their variables alive.
    """
    function = getattr(function, "__func__", function)
    is_static = isinstance(function, FunctionType) and "<locals>" not in function.__qualname__
    return _cached_codec(function) if is_static else _checked_codec(function)
