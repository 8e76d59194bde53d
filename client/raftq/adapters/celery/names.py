"""Turn Celery's arbitrary strings into valid names and doc ids."""

import hashlib
from typing import Final
from urllib.parse import quote

from raftq.wire.jobs import FUNCTION_HEADER

MAX_ID_BYTES: Final = 64  # the node's limit; a SHA-256 in hex just fits
MAX_FUNCTION_CHARS: Final = 200  # so that no name makes the headers too large
# Punctuation that is not percent-encoded in names. "=" and "/" are encoded, because raftq gives them a meaning.
_SAFE_CHARS: Final = "@:+,~!*'()$&"


def quoted(text: str) -> str:
    """Return a string as one segment of a name."""
    return quote(text, safe=_SAFE_CHARS)


def doc_id(*parts: str) -> str:
    """Return a valid doc id for any strings: the strings quoted and joined, or a hash if that is too long."""
    text = "/".join(map(quoted, parts))
    return text if len(text) <= MAX_ID_BYTES else hashlib.sha256(text.encode()).hexdigest()


def function_header(name: object) -> dict[str, str] | None:
    """Return the headers with which logs and job lists name a task's function."""
    return {FUNCTION_HEADER: name[:MAX_FUNCTION_CHARS]} if isinstance(name, str) else None
