"""Format the values of users, and the documents that contain them.

A value is bytes, or JSON text as a ``msgspec.Raw``. It is never decoded and encoded again, which would round numbers.
"""

import json
import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from msgspec import Raw

    from raftq import Doc, HistoryRecord, Task

# A run of escapes in a JSON string. It is decoded as a whole, because one character can take two escapes.
_ESCAPES: Final = re.compile(r"(?:\\u[0-9a-fA-F]{4}|\\.)+")


def stored_value(row: "Task | Doc | HistoryRecord") -> "bytes | Raw | None":
    """Return a row's value without decoding it, or None if it was left out."""
    return row.value_bytes if isinstance(row.value_bytes, bytes) else row.value_json or None


def json_text(value: Any, indent: int = 0) -> str:
    """Return JSON in which text of all languages is readable. Without ``indent``, it is one line."""
    from msgspec.json import encode
    from msgspec.json import format as format_json

    text = format_json(encode(value), indent=indent).decode(errors="replace")
    return _ESCAPES.sub(_unescaped, text) if "\\u" in text or "\\/" in text else text


def _unescaped(escapes: re.Match[str]) -> str:
    return json.dumps(json.loads(f'"{escapes[0]}"'), ensure_ascii=False)[1:-1]


def value_text(value: Any) -> str:
    """Format a value as one line."""
    return ascii(value) if isinstance(value, bytes) else json_text(value)


def cell_text(value: Any) -> tuple[str, bool]:
    """Return the text of a cell, and whether the value is a string. A string has no quotes, and null is empty."""
    if isinstance(value, str):
        return value, True
    text = value_text(value)
    if text.startswith('"'):
        return json.loads(text), True
    return "" if text == "null" else text, False
