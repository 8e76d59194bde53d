"""Make untrusted text, such as names, values and errors, safe to display. Pure."""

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
