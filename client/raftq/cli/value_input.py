"""Read the values that a user types or pipes in: JSON, or else plain text.

JSON is validated and passed on without its white space. It is never decoded and encoded again, which would round
numbers. Input that could be meant as JSON or as text is refused, unless ``--as`` says which it is.
"""

import json
import math
import re
from typing import TYPE_CHECKING, Final, NamedTuple

import click

if TYPE_CHECKING:
    from msgspec import Raw

# A line that begins a JSON object, an array of objects or strings, or an array of numbers.
_JSON_LINE: Final = re.compile(
    r'^[ \t]*(\{\s*"|\[\s*[{"]|\[+[-+.,eE\d\s]*\][],]*[ \t]*$)', re.MULTILINE
)

as_option: Final = click.option(
    "--as",
    "syntax",
    type=click.Choice(["json", "text"]),
    help="Take the value as JSON, or as a string.  [JSON if it is valid; otherwise a string]",
)


class Value(NamedTuple):
    """A value as JSON text, and whether the user has written it as JSON."""

    text: "Raw"
    is_json: bool


def parse_value(body: bytes, syntax: str | None) -> Value:
    """Parse a value, without the white space around it. ``syntax`` is the value of ``--as``.

    Raises:
        click.UsageError: the value is not UTF-8, is empty, or looks like JSON and is not.
    """
    from msgspec import Raw
    from msgspec.json import encode

    try:
        text = body.decode("utf-8-sig")  # some editors write a byte order mark
    except UnicodeDecodeError:
        raise click.UsageError(
            "The value is not UTF-8 text. Convert it, or store bytes with: raftq task put QUEUE --bytes"
        ) from None
    if syntax != "text":
        lines = re.sub(r"\r\n?", "\n", text)
        try:
            value = _compact_json(lines)
        except ValueError as error:
            if syntax == "json":
                raise click.UsageError(f"The value is not JSON: {error}.") from None
            doubt = _doubt_about_text(lines, error)
        else:
            # An id such as 1234e567 is valid JSON, but most programs read it as infinity.
            if syntax or not (
                re.fullmatch(r"\s*[-.\d]+[eE][+\d]+\s*", text) and math.isinf(float(text))
            ):
                return Value(value, is_json=True)
            doubt = f"{text.strip()} is too large for a float; for a number, pass --as json"
        if doubt:
            raise click.UsageError(f"The value {doubt}. To store it as a string, pass --as text.")
    return Value(Raw(encode(text.strip())), is_json=False)


def parse_json(text: str, name: str) -> "Raw":
    """Parse the argument ``name``, which must be JSON."""
    try:
        return _compact_json(text)
    except ValueError as error:
        raise click.UsageError(f"{name} is not JSON: {error}.") from None


def parse_object(text: str, name: str) -> "Raw":
    """Parse the argument ``name``, which must be a JSON object."""
    try:
        value = _compact_json(text)
    except ValueError as error:
        raise click.UsageError(f"{name} is not a JSON object: {error}.") from None
    if not bytes(value).startswith(b"{"):
        raise click.UsageError(f"{name} is not a JSON object.")
    return value


def _compact_json(text: str) -> "Raw":
    """Return JSON without its white space, or raise a ``ValueError`` that says where it is invalid."""
    from msgspec import DecodeError, Raw
    from msgspec.json import format as format_json

    try:
        try:
            return Raw(format_json(text.encode(), indent=-1))
        except DecodeError as error:
            json.loads(text, parse_int=str)  # its error names the line, and not only the byte
            raise ValueError(error) from None
    except json.JSONDecodeError as error:
        line = f"line {error.lineno} " if "\n" in text.rstrip() else ""
        raise ValueError(f"{error.msg}: {line}column {error.colno}") from None
    except RecursionError:
        raise click.UsageError("The value is nested too deeply.") from None


def _doubt_about_text(text: str, json_error: ValueError) -> str:
    """Return why a value that is not JSON was probably not meant as a string either, or ""."""
    start = text.lstrip()[:1]
    if not start:
        return "is empty; for no value, write null"
    if "\0" in text:
        return "has NUL characters, as UTF-16 does; convert it to UTF-8"
    if start in '{["':
        return f"is not JSON: {json_error}"
    if match := _JSON_LINE.search(text):
        line = text.count("\n", 0, match.start()) + 1
        return f"has other text above the JSON in line {line}; remove that text"
    return ""
