"""Encode and decode documents as JSON.

Decoding validates all constraints of the document's type, and rewords msgspec's errors for the client that sent it.

The value of a task is not decoded with its document, so numbers above 2^53 stay exact. Nodes store its JSON text.
"""

import re
from array import array
from collections.abc import Iterator
from functools import cache
from itertools import accumulate
from typing import Any, Final, TypeVar

import msgspec

from raftq.wire.durations import SECOND_MS, format_duration

MEDIA_TYPE: Final = "application/json"
PROBLEM_TYPE: Final = "application/problem+json"
# The deepest nesting of a value; low enough that a recursive decoder can read it even from a deep call stack.
MAX_NESTING: Final = 200


T = TypeVar("T")

# For ``bytes.translate``: turn the brackets into the signed bytes 1 and -1.
_BRACKET_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_SLICE_BYTES: Final = 128 * 2**10
_NO_BACKSLASH: Final = re.compile(rb"[^\\]")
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
# Field name -> what its pattern asks for.
_FORMS: Final = {
    **dict.fromkeys(
        ("unit", "cost"),
        "a unit has 1 to 32 characters: a letter from a to z, then such letters, digits or _",
    ),
    "header": "must have the form NAME=VALUE",
    "cursor": "must be a cursor from an earlier response",
}
_TYPES: Final = {
    "int": "a whole number",
    "float": "a number",
    "str": "a text",
    "bytes": "a text in Base64",
    "bool": "true or false",
    "array": "a list",
    "object": "an object",
}
_LENGTH_UNITS: Final = {"str": "characters", "bytes": "bytes"}
_BOUND: Final = re.compile(r"Expected `(\w+)`( of length)? ([<>])= (-?[0-9]+)")
_WRONG_TYPE: Final = re.compile(r"Expected `([\w |]+)`(?:, got `(\w+)`)?")
# The JSON escape of a high surrogate (D800 to DBFF) that no low surrogate (DC00 to DFFF) follows.
_LONE_SURROGATE: Final = re.compile(rb"\\u[dD][89abAB]..(?!\\u[dD][c-fC-F])", re.DOTALL)
# A longer name resembles no field, and would be slow to compare.
_UNKNOWN_FIELD: Final = re.compile(r"unknown field `([^`]{1,64})`")
_SIMILARITY: Final = 0.7  # low enough to suggest "wait_ms" for "wait"
_encode = msgspec.json.Encoder().encode
_decoders: dict[Any, msgspec.json.Decoder[Any]] = {}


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


def decode(body: bytes, type_: type[T]) -> T:
    """Decode and validate a document.

    Raises:
        MalformedError: the syntax or the UTF-8 is invalid, the nesting is too deep, or a field is invalid.
    """
    try:
        if not body.isascii():
            body.decode()  # raises for invalid UTF-8, even inside a value that stays raw
        decoder = _decoders.get(type_)
        if decoder is None:
            decoder = _decoders[type_] = msgspec.json.Decoder(type_)
        return decoder.decode(body)  # type: ignore[no-any-return]
    except msgspec.ValidationError as error:
        raise bad_field(str(error), type_) from None
    except msgspec.DecodeError as error:
        raise MalformedError(_explain_decode_error(body, str(error))) from None
    except UnicodeDecodeError:
        raise MalformedError("the document is not JSON in UTF-8") from None
    except RecursionError:
        raise MalformedError("the document is nested too deeply") from None


def bad_field(reason: str, type_: type) -> MalformedError:
    """Turn msgspec's validation message into an error that names the field, and its allowed values or its limit."""
    # For example, "Expected `int` - at `$.inserts[0].at`" is about the field "inserts[0].at", whose name is "at".
    message, _, path = reason.replace(" - at `key` in `$", " - at `$").partition(" - at `$")
    field = path.removesuffix("`").removeprefix(".")
    name = field.rpartition(".")[2].partition("[")[0]
    limit, limit_name = 0, ""
    if message.endswith(("` of length >= 1", "enum value ''")):
        message = "must not be empty"
    elif message.startswith(("Object contains unknown field", "Invalid enum value")):
        message = message.removeprefix("Object contains ").replace("Invalid enum", "unknown", 1)
        message += _hint(message, _allowed_names(field, type_))
    elif name in _LIMITS and message.startswith("Expected `str` of length <= "):
        # The limit is in bytes. The decoder counts characters, and so catches only texts that are certainly too long.
        limit, limit_name = int(message.split()[-1]), _LIMITS[name]
        message = f"the text is too long: the limit {limit_name} is {limit}"
    else:
        message = _requirement(message, name)
    return MalformedError(message, field=field, readable=True, limit=limit, limit_name=limit_name)


def _requirement(message: str, name: str) -> str:
    """Reword msgspec's message about the field ``name`` as what a user must enter."""
    if message.startswith("Object missing required "):
        return f"the {message.removeprefix('Object missing required ')} is required"
    if message.startswith("Expected `str` matching regex"):
        excludes = "regex '^[^" in message
        fault = "contains a character that is not allowed" if excludes else "has an invalid form"
        return _FORMS.get(name, fault)
    if match := _BOUND.fullmatch(message):
        type_, is_length, sign, number = match.groups()
        bound = f"at {'most' if sign == '<' else 'least'} {int(number):,}"
        if is_length:
            return f"must have {bound} {_LENGTH_UNITS.get(type_, 'items')}"
        if name.endswith("_ms"):
            bound += f" ms ({format_duration(int(number))})" if int(number) >= SECOND_MS else " ms"
        return f"must be {bound}"
    if match := _WRONG_TYPE.fullmatch(message):
        wanted = " or ".join(_TYPES.get(type_, type_) for type_ in match[1].split(" | "))
        return f"must be {wanted}" + (f", not {_TYPES.get(match[2], match[2])}" if match[2] else "")
    return message


def _hint(message: str, allowed: list[str]) -> str:
    """Return a suffix with the name that resembles an unknown field, or else with all allowed names."""
    from difflib import get_close_matches  # noqa: PLC0415 - only for errors

    unknown = _UNKNOWN_FIELD.search(message)
    if unknown and (similar := get_close_matches(unknown[1], allowed, n=1, cutoff=_SIMILARITY)):
        return f"; did you mean `{similar[0]}`?"
    return f"; expected one of: {', '.join(allowed)}" if allowed else ""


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


def encode(document: object) -> bytes:
    """Encode a document. A :class:`msgspec.Raw` in it is copied as it is, so it must be valid JSON."""
    return _encode(document)


def value_text(raw: msgspec.Raw) -> bytes:
    """Return the JSON text of a value in a document.

    Raises:
        MalformedError: the value is nested deeper than ``MAX_NESTING``.
    """
    text = bytes(raw)
    check_nesting(text, MAX_NESTING)
    return text


def check_nesting(text: bytes, max_depth: int) -> None:
    """Raise ``MalformedError`` if a JSON text has more than ``max_depth`` levels of arrays and objects."""
    if len(text) <= max_depth or (
        len(text) <= _SLICE_BYTES and text.count(b"[") + text.count(b"{") <= max_depth
    ):
        return
    depth = 0
    for brackets in outside_strings(text, b"[{]}"):
        steps = brackets.translate(_BRACKET_STEPS)
        if max(accumulate(array("b", steps), initial=depth)) > max_depth:
            raise MalformedError(f"the value is nested too deeply: the limit is {max_depth}")
        depth += 2 * steps.count(1) - len(steps)


def outside_strings(text: bytes, wanted: bytes) -> Iterator[bytes]:
    """Yield those bytes of a JSON text that are among ``wanted`` and not in a string, in pieces."""
    # No loop over bytes in Python, because a request can have millions of brackets. Slices let other threads run.
    others = bytes(range(256)).translate(None, wanted + b'"')
    start = quotes = 0
    while start < len(text):
        unescaped = _NO_BACKSLASH.search(text, start + _SLICE_BYTES)  # never end within an escape
        end = len(text) if unescaped is None else unescaped.end()
        piece, start = text[start:end], end
        if b"\\" in piece:
            piece = piece.replace(b"\\\\", b"").replace(b'\\"', b"")
        sections = piece.translate(None, others).replace(b'""', b"").split(b'"')
        yield b"".join(sections[quotes % 2 :: 2])
        quotes += len(sections) - 1
