"""Encode and decode documents as JSON or MessagePack.

Decoding validates all constraints of the document's type, and rewords msgspec's errors for the client that sent it.

The value of a task is not decoded with its document, so numbers above 2^53 stay exact. Nodes store each value as JSON
text. :func:`value_to_json` and :func:`value_from_json` convert between that text and the format of a document.
"""

import json
import re
from array import array
from collections.abc import Iterator
from functools import cache
from itertools import accumulate
from math import isfinite
from typing import Any, Final, Literal, TypeVar

import msgspec

Format = Literal["json", "msgpack"]
MEDIA_TYPES: Final[dict[Format, str]] = {
    "json": "application/json",
    "msgpack": "application/msgpack",
}
# The deepest nesting of a value; low enough that a recursive decoder can read it even from a deep call stack.
MAX_NESTING: Final = 200

_MAX_INTEGER_CHARS: Final = 20  # the longest decimal form of a 64-bit integer

T = TypeVar("T")

# For ``bytes.translate``: keep only quotes and brackets, and turn the brackets into the signed bytes 1 and -1.
_BRACKET_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_SLICE_BYTES: Final = 128 * 2**10
_NO_BACKSLASH: Final = re.compile(rb"[^\\]")
_OTHER_BYTES: Final = bytes(set(range(256)) - set(b'"[{]}'))
_NO_ITEM_BYTES: Final = bytes(set(range(256)) - set(b'"[{,:'))
# By the first byte of a MessagePack item: how many bytes follow it, and how many of those give a length to skip too.
_MSGPACK_HEADS: Final = (
    *[(0, 0)] * 0xA0,  # small integers, maps and arrays
    *[(size, 0) for size in range(32)],  # short strings
    *[(0, 0)] * 4,  # nil, an unused byte, booleans
    *[(size, size) for size in (1, 2, 4)],  # bytes
    *[(size + 1, size) for size in (1, 2, 4)],  # extensions
    *[(size, 0) for size in (4, 8, 1, 2, 4, 8, 1, 2, 4, 8)],  # floats and integers
    *[(size + 1, 0) for size in (1, 2, 4, 8, 16)],  # short extensions
    *[(size, size) for size in (1, 2, 4)],  # strings
    *[(size, 0) for size in (2, 4, 2, 4)],  # arrays and maps
    *[(0, 0)] * 32,  # small negative integers
)
# Field name -> the name of its size limit, for the error about a text that is too long.
_LIMITS: Final = {
    **dict.fromkeys(("queue", "queues", "pattern"), "max_queue_name_bytes"),
    **dict.fromkeys(("id", "after"), "max_id_bytes"),
    **dict.fromkeys(("key", "secondary_key", "key_start", "key_end"), "max_doc_key_bytes"),
    **dict.fromkeys(("idempotency_key", "keys"), "max_key_bytes"),
    "claimant": "max_claimant_bytes",
    "group": "max_group_bytes",
    "namespace": "max_namespace_bytes",
}
# The JSON escape of a high surrogate (D800 to DBFF) that no low surrogate (DC00 to DFFF) follows.
_LONE_SURROGATE: Final = re.compile(rb"\\u[dD][89abAB]..(?!\\u[dD][c-fC-F])", re.DOTALL)
_json_encode = msgspec.json.Encoder().encode
_msgpack_encode = msgspec.msgpack.Encoder().encode
_json_decoders: dict[Any, msgspec.json.Decoder[Any]] = {}
_msgpack_decoders: dict[Any, msgspec.msgpack.Decoder[Any]] = {}


class MalformedError(ValueError):
    """The bytes are not a document of this type. ``field`` is the path of the invalid field, or ""."""

    def __init__(
        self,
        detail: str,
        *,
        field: str = "",
        readable: bool = False,
        limit: int = 0,
        limit_name: str = "",
    ) -> None:
        super().__init__(detail)
        self.field = field
        self.readable = readable  # true if the syntax was valid, but a field was not
        self.limit = limit
        self.limit_name = limit_name  # the name of the limit that the field exceeds


def sniff(body: bytes) -> Format:
    """Return the format of a document. A MessagePack map never begins with white space or ``{``."""
    return "json" if body[:1] in (b"{", b" ", b"\t", b"\r", b"\n", b"") else "msgpack"


def decode(body: bytes, type_: type[T], fmt: Format) -> T:
    """Decode and validate a document.

    Raises:
        MalformedError: the syntax or the UTF-8 is invalid, the nesting is too deep, or a field is invalid.
    """
    try:
        if fmt == "json":
            if not body.isascii():
                body.decode()  # raises for invalid UTF-8, even inside a value that stays raw
            decoder = _json_decoders.get(type_)
            if decoder is None:
                decoder = _json_decoders[type_] = msgspec.json.Decoder(type_)
            return decoder.decode(body)  # type: ignore[no-any-return]
        msgpack_decoder = _msgpack_decoders.get(type_)
        if msgpack_decoder is None:
            msgpack_decoder = _msgpack_decoders[type_] = msgspec.msgpack.Decoder(type_)
        return msgpack_decoder.decode(body)  # type: ignore[no-any-return]
    except msgspec.ValidationError as error:
        raise bad_field(str(error), type_) from None
    except msgspec.DecodeError as error:
        raise MalformedError(_explain_decode_error(body, str(error))) from None
    except UnicodeDecodeError:
        raise MalformedError("the document is not UTF-8") from None
    except RecursionError:
        raise MalformedError("the document is nested too deeply") from None


def bad_field(reason: str, type_: type) -> MalformedError:
    """Turn msgspec's validation message into an error that names the field, and its allowed values or its limit."""
    # For example, "Expected `int` - at `$.inserts[0].at`" is about the field "inserts[0].at", whose name is "at".
    message, _, path = reason.partition(" - at `$")
    field = path.removesuffix("`").removeprefix(".")
    name = field.rpartition(".")[2].partition("[")[0]
    limit, limit_name = 0, ""
    if "unknown field" in message or message.startswith("Invalid enum value"):
        if allowed := _allowed_names(field, type_):
            message += f"; expected one of: {', '.join(allowed)}"
    elif name in _LIMITS and message.startswith("Expected `str` of length <= "):
        # The limit is in bytes. The decoder counts characters, and so catches only texts that are certainly too long.
        limit, limit_name = int(message.split()[-1]), _LIMITS[name]
        message = f"the text is too long: the limit {limit_name} is {limit}"
    return MalformedError(message, field=field, readable=True, limit=limit, limit_name=limit_name)


@cache
def _schemas_of(type_: type) -> dict[str, Any]:
    # Cached, because building the schema takes 3 ms for a ModifyRequest.
    return msgspec.json.schema(type_)["$defs"]  # type: ignore[no-any-return]


def _allowed_names(field: str, type_: type) -> list[str]:
    """Return the values of the enum, or the fields of the object, at the path ``field``."""
    schemas = _schemas_of(type_)
    schema: dict[str, Any] = schemas[type_.__name__]
    for name in re.findall(r"[a-z]\w*", field):  # "inserts[0].at" has the names "inserts" and "at"
        # The name can be missing, because the message quotes the client's text, which can look like a path.
        schema = schema.get("properties", {}).get(name, {})
        # For a list or a dict, continue with the schema of its items. Then resolve a reference to a struct.
        schema = schema.get("items", schema.get("additionalProperties", schema))
        schema = schemas.get(schema.get("$ref", "").rpartition("/")[2], schema)
    return [name for name in schema.get("enum") or schema.get("properties", ()) if name]


def _explain_decode_error(body: bytes, reason: str) -> str:
    """Return the decoder's message, or a clearer one for an empty body or a lone surrogate."""
    if not body:
        return "the document is empty"
    # Depending on what follows a lone surrogate, msgspec may blame something else, such as truncated input.
    is_misreported = re.search("truncated|hex", reason) and _LONE_SURROGATE.search(body)
    if "surrogate" in reason or is_misreported:
        return "a text has half of a surrogate pair, for example because it was cut within an emoji"
    return reason


def encode(document: object, fmt: Format) -> bytes:
    """Encode a document. A :class:`msgspec.Raw` in it is copied as it is, so it must already be in that format."""
    return _json_encode(document) if fmt == "json" else _msgpack_encode(document)


def value_to_json(raw: msgspec.Raw, fmt: Format) -> bytes:
    """Return the JSON text of a value that arrived in a document of the format ``fmt``.

    Raises:
        MalformedError: the value is nested deeper than ``MAX_NESTING``, or is MessagePack that JSON cannot express
        (bytes, extension types, keys that are not strings, infinities).
    """
    if fmt == "json":
        text = bytes(raw)
        check_nesting(text, MAX_NESTING)
        return text
    try:
        value = msgspec.msgpack.decode(bytes(raw))
        _check_json_compatible(value)
        return _json_encode(value)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError, UnicodeError) as error:
        raise MalformedError(f"the value cannot be written as JSON: {error}") from None


def check_nesting(text: bytes, max_depth: int) -> None:
    """Raise ``MalformedError`` if a JSON text has more than ``max_depth`` levels of arrays and objects."""
    if len(text) <= max_depth or (
        len(text) <= _SLICE_BYTES and text.count(b"[") + text.count(b"{") <= max_depth
    ):
        return
    depth = 0
    for steps in _outside_strings(text, _OTHER_BYTES):
        if max(accumulate(array("b", steps), initial=depth)) > max_depth:
            raise MalformedError(f"the value is nested too deeply: the limit is {max_depth}")
        depth += 2 * steps.count(1) - len(steps)


def has_more_items(data: bytes, fmt: Format, limit: int) -> bool:
    """Return whether a value has more than about ``limit`` scalars, keys, arrays and objects, without decoding it."""
    if len(data) <= limit:
        return False
    if fmt == "json":
        return sum(map(len, _outside_strings(data, _NO_ITEM_BYTES))) > limit
    position = 0
    for _ in range(limit):
        size, length_size = _MSGPACK_HEADS[data[position]]
        if length_size:
            size += int.from_bytes(data[position + 1 : position + 1 + length_size])
        position += 1 + size
        if position >= len(data):
            return False
    return True


def _outside_strings(text: bytes, dropped: bytes) -> Iterator[bytes]:
    """Yield the bytes of a JSON text that are neither in strings nor in ``dropped``, with brackets as 1 and -1."""
    # No loop over bytes in Python, because a request can have millions of brackets. Slices let other threads run.
    start = quotes = 0
    while start < len(text):
        unescaped = _NO_BACKSLASH.search(text, start + _SLICE_BYTES)  # never end within an escape
        end = len(text) if unescaped is None else unescaped.end()
        piece, start = text[start:end], end
        if b"\\" in piece:
            piece = piece.replace(b"\\\\", b"").replace(b'\\"', b"")
        sections = piece.translate(_BRACKET_STEPS, dropped).replace(b'""', b"").split(b'"')
        yield b"".join(sections[quotes % 2 :: 2])
        quotes += len(sections) - 1


def _check_json_compatible(value: Any) -> None:
    """Raise if JSON cannot express the value, because msgspec would silently convert it to something else."""
    level = [value]
    depth = 0
    while level:
        if depth == MAX_NESTING and any(isinstance(item, dict | list) for item in level):
            raise ValueError("it is nested too deeply")
        deeper: list[Any] = []
        for item in level:
            if isinstance(item, dict):
                if not all(isinstance(key, str) for key in item):
                    raise TypeError("an object's keys must be text")
                deeper.extend(item.values())
            elif isinstance(item, list):
                deeper.extend(item)
            elif isinstance(item, float) and not isfinite(item):
                raise ValueError(f"JSON has no {item}")
            elif item is not None and not isinstance(item, str | int | float):
                raise TypeError(f"JSON has no {type(item).__name__}")
        level = deeper
        depth += 1


def value_from_json(text: bytes, fmt: Format) -> msgspec.Raw:
    """Convert a stored JSON value for embedding in a document of the format ``fmt``.

    In MessagePack, integers beyond 64 bits become floats, as in most JSON readers. Numbers beyond the range of a double
    become infinity.
    """
    if fmt == "json":
        return msgspec.Raw(text)
    try:
        return msgspec.Raw(_msgpack_encode(msgspec.json.decode(text)))
    except (OverflowError, msgspec.ValidationError):
        return msgspec.Raw(_msgpack_encode(json.loads(text, parse_int=_parse_msgpack_integer)))


def _parse_msgpack_integer(digits: str) -> int | float:
    if len(digits) <= _MAX_INTEGER_CHARS and -(2**63) <= int(digits) < 2**64:
        return int(digits)
    return float(digits)
