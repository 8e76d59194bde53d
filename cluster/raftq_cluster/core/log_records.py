"""Encode and decode the records of a task's logs (``tables/task_logs``). Pure.

A record has a header and a body. The header has the record's type (1 byte), its log time (8 bytes), and the length of
the body (4 bytes). The body depends on the type:

- The body of a journal entry (``ENTRY``) is just the value.
- Any other body has five strings, followed by the value. The strings are the name, id, sender, reason code and text.
  Their five lengths (4 bytes each) come first.

Numbers are little-endian, and strings are UTF-8. This format is part of snapshots and exports.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from raftq_cluster.core.outcomes import LogPage
from raftq_cluster.core.stored_value import Stored, UnloadedValueError

# The logs of a task.
JOURNAL: Final = "journal"
INBOX: Final = "inbox"
STREAM: Final = "stream"

# The types of records. ``LOG_OF`` says to which log each type belongs.
ENTRY: Final = "entry"
SIGNAL: Final = "signal"
CANCEL: Final = "cancel"
OUTCOME: Final = "outcome"
OUTPUT: Final = "output"
RETRY: Final = "retry"
DISCARD: Final = "discard"
LOG_OF: Final = {
    ENTRY: JOURNAL,
    SIGNAL: INBOX,
    CANCEL: INBOX,
    OUTCOME: INBOX,
    OUTPUT: STREAM,
    RETRY: STREAM,
    DISCARD: STREAM,
}
_TYPES: Final = tuple(LOG_OF)  # an encoded record stores its type as an index into this tuple

_HEAD: Final = Struct("<BqI")
_LENGTHS: Final = Struct("<5I")
ENTRY_BYTES: Final = _HEAD.size
"""The encoded size of a journal record (type ``ENTRY``), not counting its value."""
MESSAGE_BYTES: Final = _HEAD.size + _LENGTHS.size
"""The encoded size of an inbox or stream record, not counting its value and its strings."""


class LogRecord(NamedTuple):
    """A record in a task's journal, inbox or stream.

    ``at`` is the log time at which it was appended. ``value`` is JSON, or b"" if there is no value.

    The string fields depend on ``type``:

    - A journal entry uses none of them.
    - A signal uses ``name``, ``id`` and ``sender``. ``text`` names the person on whose behalf the sender acted.
      ``reason_code`` says whether the sender used an access token.
    - A cancellation has its ``sender``, and the reason in ``text``.
    - The outcome of a child task has the child's ``id`` and ``reason_code``, and its error in ``text``. If the child
      has output in its parent's stream, ``name`` is the step of that output.
    - A stream record has the name of its step in ``name``.
    """

    type: str
    at: int
    value: bytes = b""
    name: str = ""
    id: str = ""
    sender: str = ""
    reason_code: str = ""
    text: str = ""


def encode(record: LogRecord) -> bytes:
    """Encode a record. The encoded length is what counts toward the store's size."""
    type_, at, body, *strings = record
    if type_ != ENTRY:
        encoded = [string.encode() for string in strings]
        body = b"".join([_LENGTHS.pack(*map(len, encoded)), *encoded, body])
    return _HEAD.pack(_TYPES.index(type_), at, len(body)) + body


def decode(data: bytes) -> Iterator[LogRecord]:
    """Yield the records in ``data``, which must consist of whole records."""
    offset = 0
    while offset < len(data):
        code, at, size = _HEAD.unpack_from(data, offset)
        offset += _HEAD.size
        end = offset + size
        strings = []
        if _TYPES[code] != ENTRY:
            lengths = _LENGTHS.unpack_from(data, offset)
            offset += _LENGTHS.size
            for length in lengths:
                strings.append(data[offset : offset + length].decode(errors="replace"))
                offset += length
        yield LogRecord(_TYPES[code], at, data[offset:end], *strings)
        offset = end


def records_of(page: LogPage) -> list[LogRecord]:
    """Return the records of a page in order. Raises ``UnloadedValueError`` if the backend has not loaded them."""
    records: list[LogRecord] = []
    for id_, start, value in page.chunks:
        if isinstance(value, Stored):
            raise UnloadedValueError(f"the chunk {id_!a} is on disk")
        records += decode(skip(value, page.position - start))
    return records


def skip(data: bytes, count: int) -> bytes:
    """Return ``data`` without its first ``count`` records, which it must have."""
    offset = 0
    for _ in range(count):
        offset += _HEAD.size + _HEAD.unpack_from(data, offset)[2]
    return data[offset:]


def count_valid(data: bytes, log: str) -> int:
    """Count the records in ``data``. Return 0 if any record is malformed, or has a type that ``log`` cannot hold."""
    offset = count = 0
    while offset + _HEAD.size <= len(data):
        code, _, size = _HEAD.unpack_from(data, offset)
        body = offset + _HEAD.size
        offset = body + size
        count += 1
        if offset > len(data) or code >= len(_TYPES) or LOG_OF[_TYPES[code]] != log:
            return 0
        if log != JOURNAL and (
            size < _LENGTHS.size or sum(_LENGTHS.unpack_from(data, body)) > size - _LENGTHS.size
        ):
            return 0
    return count if offset == len(data) else 0
