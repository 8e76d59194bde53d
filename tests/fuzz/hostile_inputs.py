"""Large and deeply nested inputs for raftq's parsers, and the functions that parse them."""

from collections.abc import Callable
from typing import Final

import msgspec

from raftq.wire import documents
from raftq.wire.formats import MalformedError, decode, value_text
from raftq.wire.text import FramingError, ReplyParser
from raftq_cluster.backends.raft.membership.join_messages import decode_request
from raftq_cluster.backends.raft.messages import decode as decode_message
from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.backends.raft.transport.framing import FrameReader
from raftq_cluster.backends.raft.transport.handshake import read_hello
from raftq_cluster.codec.checks import check_segment
from raftq_cluster.codec.entries import decode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.snapshots import decode_chunk
from raftq_cluster.dialects.entroq import protobuf, protojson
from raftq_cluster.servers.text.parser import MAX_LINE_BYTES, RequestParser
from raftq_cluster.service.refusals import Refusal
from tests.fuzz.targets import identity, log_commands, text_requests

SIZE: Final = 1 << 18
REFUSALS: Final = (MalformedError, FramingError, PeerError, CodecError, Refusal)
_NESTED_JSON: Final = (b"[", b'{"a":', b'[{"a":[')
_PACKED: Final = {
    "arrays in arrays": b"\x91" * SIZE,
    "maps in maps": b"\x81\xa1a" * (SIZE // 3),
    "an array of four billion items": b"\xdd\xff\xff\xff\xff" + b"\xc0" * SIZE,
    "a map of four billion items": b"\xdf\xff\xff\xff\xff" + b"\xa1a\xc0" * (SIZE // 3),
    "many nulls": b"\xdd" + SIZE.to_bytes(4, "big") + b"\xc0" * SIZE,
    "many empty lists": b"\xdd" + SIZE.to_bytes(4, "big") + b"\x90" * SIZE,
    "one long text": b"\xdb" + SIZE.to_bytes(4, "big") + b"a" * SIZE,
    "extensions": b"\x91\xc9\xff\xff\xff\xff\x05" + b"a" * SIZE,
    "many timestamps": b"\xdd" + (SIZE // 6).to_bytes(4, "big") + b"\xd6\xff\0\0\0\1" * (SIZE // 6),
}


def _text(data: bytes) -> None:
    text_requests.read([data[at : at + 60_000] for at in range(0, len(data), 60_000)], 4 << 20)


def _trickled(data: bytes) -> None:
    """Feed a line in small chunks. That is the worst case, because the parser rescans its buffer for each chunk."""
    parser = RequestParser(4 << 20)
    for at in range(0, min(len(data), 1 << 16), 64):
        parser.feed(data[at : at + 64])


def _replies(data: bytes) -> None:
    parser = ReplyParser()
    for at in range(0, len(data), 60_000):
        parser.feed(data[at : at + 60_000])


def _modify(data: bytes) -> None:
    decode(data, documents.ModifyRequest)


def _value(data: bytes) -> None:
    value_text(decode(data, msgspec.Raw))


def _segment(data: bytes) -> None:
    check_segment(decode_segment(data))


def _identity(data: bytes) -> None:
    identity.fuzz(b"\2" + data)


def _commands(data: bytes) -> None:
    for kind in range(7):
        log_commands.fuzz(bytes((kind,)) + data[: SIZE // 8])


def _frames(data: bytes) -> None:
    for _ in FrameReader(1 << 24).feed(data):
        pass


def _entroq(data: bytes) -> None:
    protojson.MODIFY.read(data)


def _protobuf(data: bytes) -> None:
    protobuf.read("ModifyRequest", data)


def _sized(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    length = len(content)
    varint = bytearray()
    while length >= 0x80:
        varint.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes((number << 3 | 2, *varint, length)) + content


def _with_value(value: bytes) -> bytes:
    """An insert of a task with this google.protobuf.Value."""
    return _sized(2, _sized(3, value))


def _lists_in_lists(depth: int) -> bytes:
    value = b""
    for _ in range(depth):
        value = _sized(6, _sized(1, value))
    return value


_JSON: Final = {
    **{f"nested {text!r}": text * (SIZE // len(text)) for text in _NESTED_JSON},
    "a long number": b"9" * SIZE,
    "a long fraction": b"0." + b"1" * SIZE,
    "a long exponent": b"1e" + b"9" * SIZE,
    "backslashes": b'"' + b"\\\\" * (SIZE // 2) + b'"',
    "an unterminated string": b'"' + b"a" * SIZE,
    "quotes": b'["' + b'","' * (SIZE // 3) + b'"]',
    "spaces": b" " * SIZE,
    "one key many times": b"{" + b'"a":1,' * (SIZE // 6) + b'"a":1}',
    "many keys": b"{" + b",".join(b'"%d":1' % number for number in range(SIZE // 12)) + b"}",
    "many inserts": b'{"inserts":[' + b",".join([b'{"queue":"q"}'] * (SIZE // 14)) + b"]}",
    "brackets in a text": b'"' + b"[" * SIZE + b'"',
}
_ZEROS: Final = b"0" * (MAX_LINE_BYTES - 100)  # stalls a parser that backtracks

_LINES_WITHIN_LIMIT: Final = {
    "zeros within a line": b"1 enq q " + _ZEROS,
    "zeros and an end": b"1 enq q " + _ZEROS + b"\n",
    "negative zeros": b"1 enq q -" + _ZEROS + b"x",
    "many words": b"1 call 0" + b" 0" * (len(_ZEROS) // 2),
    "zeros for a name": b"1 enq " + _ZEROS + b"\n",
    "zeros for an id": _ZEROS + b" enq q 1",
}
_LINES: Final = {
    "zeros for a length": b"1 enq q " + b"0" * SIZE,
    "digits": b"1" * SIZE,
    "spaces": b"1 enq" + b" " * SIZE,
    "nul bytes": b"\0" * SIZE,
    "line ends": b"\n" * SIZE,
    "small requests": b"1 ping\n" * (SIZE // 7),
    "small bodies": b"1 enq q 1 a\n" * (SIZE // 12),
    "bodies of line ends": b"1 enq q 100 " + b"\n" * SIZE,
    "carriage returns": b"1 deq q" + b"\r" * SIZE,
    "small replies": b"1 ok 0 \n" * (SIZE // 8),
    "one long error": b"1 error " + b"a" * SIZE,
}
_MESSAGES: Final = {
    "small inserts": b"\x12\0" * (SIZE // 2),
    "a long number": b"\x10" + b"\xff" * SIZE,
    "many nulls": _with_value(_sized(6, b"\x0a\0" * (SIZE // 2))),
    "many empty names": _with_value(_sized(5, b"\x0a\0" * (SIZE // 2))),
    "lists in lists": _with_value(_lists_in_lists(5_000)),
}
READERS: Final[list[tuple[Callable[[bytes], None], dict[str, bytes]]]] = [
    (_text, _LINES | _LINES_WITHIN_LIMIT),
    (_trickled, _LINES),
    (_replies, _LINES),
    (_modify, _JSON),
    (_value, _JSON),
    (_entroq, _JSON),
    (_protobuf, _MESSAGES),
    (_segment, _PACKED),
    (decode_chunk, _PACKED),  # type: ignore[list-item] # the result is ignored
    (decode_message, _PACKED),  # type: ignore[list-item]
    (read_hello, _PACKED),  # type: ignore[list-item]
    (decode_request, _PACKED),  # type: ignore[list-item]
    (_commands, _PACKED),
    (_frames, {"frames of a byte": b"\0\0\0\1x" * (SIZE // 5), "one of 4 GiB": b"\xff" * SIZE}),
    (
        _identity,
        {
            "nested": b"a=" + b"[" * 60_000,
            "keys": b"a." * 30_000 + b"b=1",
            "tables": b"[a]\n" * 15_000,
        },
    ),
]
