"""Mask the parts of an error that vary from task to task, so that errors with the same cause become equal.

Numbers, ids and mail addresses are replaced with "…". Two kinds of text are kept, because they identify the cause:

- codes, such as ``status 404``
- server addresses that contain a dot or a scheme, such as ``db1.example.org:5432``
"""

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from raftq_cluster.core.events import MAX_ERROR_CHARS

# The short form of an empty error. It needs a name, because a filter cannot be empty.
NO_MESSAGE: Final = "(no message)"
MAX_LINE_CHARS: Final = 1_000  # bounds the time for masking one error
# What ``shortened`` keeps. With the hash and its two marks, that is ``MAX_ERROR_CHARS``.
_HEAD_CHARS: Final = 120
_TAIL_CHARS: Final = 70

# Finds words to mask: those with digits (numbers, ids), "@" (mail addresses) or control characters.
_varies = re.compile(r"[0-9@\x00-\x1f\x7f-\x9f]").search
# These two patterns together find a code after its label, such as "exit 137". Such a number is not masked.
_is_short_number = re.compile(r"\W*[0-9]{1,5}\W*").fullmatch
_is_word_before_code = re.compile(
    r"(?i)\W*(code|errno|error|exit|http|signal|sqlstate|status)\W*"
).fullmatch
# Matches a word such as "status_code=503".
_is_code_with_label = re.compile(r"(?i)\W*\w*(?:code|errno|status)=[0-9]{1,5}\W*").fullmatch
# Matches common HTTP and SMTP status codes: 400 to 429, 450 to 452, 500 to 509, and 550 to 554.
_is_status = re.compile(r"\W*(?:4(?:0\d|1\d|2\d|5[0-2])|5(?:0\d|5[0-4]))\W*").fullmatch
_match_server = re.compile(
    r"""
    (?:\w+=)? \W*                                       # a label or a bracket: host=(
    (?: [a-z+]+://[\w.-]+                               # the scheme and host of a URL
      | (?:[\w-]+\.)+ (?!py:) [\w-]+ (?=:[0-9])         # a host name before a port, but not module.py:57
    )
    (?::(?P<port>[0-9]{1,5}))?
    (?!\w|:.)                                           # the end of the address; a colon may end the word
    """,
    re.IGNORECASE | re.VERBOSE,
).match
# The number in raftq's own error for a poison task is the queue's limit, so it does not vary between tasks.
_is_expiry_error = re.compile(
    r"the lease expired [0-9]+ times in a row before the work was done"
).match
# Ports at or above this number are usually client ports, which differ for each connection. So an address with such a
# port is masked.
MIN_EPHEMERAL_PORT: Final = 32_768


def short_form(err: str) -> str:
    """Return the text by which an error is grouped and selected: its first line, masked and shortened."""
    line = long_line(err)
    return shortened(mask_error(line)) if line.strip() else NO_MESSAGE


def may_have_form(start: str, form: str) -> bool:
    """Return whether an error can have this short form, if only the ``start`` that an event keeps is known."""
    if len(start) < MAX_ERROR_CHARS:
        return short_form(start) == form
    whole_words = start.rsplit(" ", 1)[0]
    return form.startswith(mask_error(whole_words)[:_HEAD_CHARS])


def long_line(text: str) -> str:
    """Return the first line of a text. A very long one loses its middle, because the cause is often at the end."""
    line = text.partition("\n")[0]
    half = MAX_LINE_CHARS // 2
    return line if len(line) <= MAX_LINE_CHARS else f"{line[:half]}…{line[-half:]}"


def shortened(line: str) -> str:
    """Limit a line to ``MAX_ERROR_CHARS``. A hash replaces its middle, so that different lines stay different."""
    if len(line) <= MAX_ERROR_CHARS:
        return line
    digest = blake2b(line.encode(), digest_size=4).hexdigest()
    return f"{line[:_HEAD_CHARS]}…{digest}…{line[-_TAIL_CHARS:]}"


@lru_cache(maxsize=4_096)
def mask_error(line: str) -> str:
    """Mask the words of an error line that vary between tasks that failed for the same reason."""
    if _is_expiry_error(line):
        return line
    words = line.split(" ")
    triples = zip(["", *words[:-1]], words, [*words[1:], ""], strict=True)
    return " ".join(
        [
            _mask_word(word, before, after) if _varies(word) else word
            for before, word, after in triples
        ]
    )


def _mask_word(word: str, before: str, after: str) -> str:
    """Replace a word of an error message with "…", but keep an error code or a server address.

    For example, "https://example.org/orders/17" becomes "https://example.org…". ``before`` and ``after`` are the
    previous and the next word of the message.
    """
    if _is_code_with_label(word) or (_is_short_number(word) and _is_word_before_code(before)):
        return word
    # A number directly before a lowercase word, as in "404 rows" or "500 ms", is probably a quantity and not a status
    # code, so it is masked.
    is_quantity = word[-1].isdigit() and after[:1].islower()
    if _is_status(word) and not is_quantity:
        return word
    server = None if "@" in word else _match_server(word)
    if server is None or int(server["port"] or 0) >= MIN_EPHEMERAL_PORT:
        return "…"
    rest = word[server.end() :]
    return f"{server[0]}…" if _varies(rest) else word
