"""Choose the formats of request and response from ``Content-Type`` and ``Accept``: JSON or MessagePack.

Source: RFC 9110, sections 8.3 and 12.5.1.
"""

from functools import lru_cache
from typing import Final

from raftq.wire.formats import MEDIA_TYPES, Format

PROBLEM_TYPES: Final[dict[Format, str]] = {
    "json": "application/problem+json",
    "msgpack": "application/problem+msgpack",
}
HEADER_CACHE_SIZE: Final = 256  # cached header values; clients send only a few distinct ones
MAX_RANGES: Final = 32  # media ranges read from one Accept header; further ones are ignored
_FORMATS: Final[tuple[Format, ...]] = ("json", "msgpack")
_MALFORMED: Final = ("", 0.0)  # a media range that matches nothing


@lru_cache(maxsize=HEADER_CACHE_SIZE)
def body_format(content_type: str) -> Format | None:
    """Return the format that a Content-Type names, or None if the node does not support it."""
    media_type, _, parameters = content_type.partition(";")
    media_type = media_type.strip().lower()
    charset = _parameter(parameters, "charset")
    for fmt in _FORMATS:
        if media_type == MEDIA_TYPES[fmt]:
            return fmt if charset in ("", "utf-8", "utf8") else None
    return None


@lru_cache(maxsize=HEADER_CACHE_SIZE)
def response_format(accept: str, preferred: Format) -> Format | None:
    """Choose the format of a response. Return None if the client accepts neither format.

    The highest quality wins. ``preferred`` breaks a tie, and so is the result for ``*/*`` or a missing header.
    Malformed media ranges are ignored.
    """
    if not accept.strip():
        return preferred
    ranges = [_parse_range(text) for text in accept.split(",")[:MAX_RANGES]]
    qualities = {fmt: _quality(fmt, ranges) for fmt in _FORMATS}
    best = max(_FORMATS, key=lambda fmt: (qualities[fmt], fmt == preferred))
    return best if qualities[best] > 0 else None


def _quality(fmt: Format, ranges: list[tuple[str, float]]) -> float:
    """Return the quality of the most specific media range that matches a format, or 0 if none matches.

    A client that accepts a format's errors, such as ``application/problem+json``, can read that format too.
    """
    for pattern in (MEDIA_TYPES[fmt], PROBLEM_TYPES[fmt], "application/*", "*/*"):
        qualities = [quality for media_range, quality in ranges if media_range == pattern]
        if qualities:
            return max(qualities)
    return 0.0


def _parse_range(text: str) -> tuple[str, float]:
    media_range, _, parameters = text.partition(";")
    try:
        quality = float(_parameter(parameters, "q") or 1)
    except ValueError:
        return _MALFORMED
    return (media_range.strip().lower(), quality) if 0 <= quality <= 1 else _MALFORMED


def _parameter(parameters: str, name: str) -> str:
    for parameter in parameters.split(";"):
        key, _, value = parameter.partition("=")
        if key.strip().lower() == name:
            return value.strip().strip('"').lower()
    return ""
