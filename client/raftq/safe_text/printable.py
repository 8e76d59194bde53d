"""Make untrusted text, such as names, values and errors, safe to display and to store. Pure."""

import json


def printable(text: str, keep: str = "") -> str:
    """Return ``text`` with JSON escapes for line breaks, control characters and other unprintable characters.

    So a task can neither forge a log line nor control a terminal, and JSON text keeps its meaning.

    Args:
        text: the untrusted text.
        keep: characters to leave as they are, such as the line breaks of indented JSON.
    """
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in keep else json.dumps(char)[1:-1] for char in text
    )


def shortened(text: str, max_chars: int) -> str:
    """Return at most ``max_chars`` characters of a text. If it is longer, the last one is an ellipsis."""
    return text if len(text) <= max_chars else f"{text[: max_chars - 1]}…"


def truncated(text: str | bytes, max_bytes: int) -> str:
    """Return the whole characters in the first ``max_bytes`` bytes of a text's UTF-8. A lone surrogate becomes "?"."""
    data = text if isinstance(text, bytes) else text[:max_bytes].encode(errors="replace")
    return data[:max_bytes].decode(errors="ignore")


def without_nul(text: str) -> str:
    """Replace each NUL by a space, because neither PostgreSQL nor an environment variable can store it."""
    return text.replace("\0", " ")
