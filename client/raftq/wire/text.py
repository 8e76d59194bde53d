"""The client's half of the text protocol: encode requests, and parse the received bytes into replies. No I/O.

Requests have the form ``RID VERB …``, replies ``RID WORD …``. Replies can come in any order; the request id (RID) says
to which request a reply belongs. Source: ``docs/text-protocol.md``.
"""

import re
from typing import Final, NamedTuple

# The longest head of a reply: everything before the body, including the message of an error.
MAX_HEAD_BYTES: Final = 64 * 1024
# The largest body; ample for 1,000 tasks of 64 KiB in base64.
MAX_BODY_BYTES: Final = 256 * 1024 * 1024
CONNECTION_RID: Final = -1  # rid of a reply that is about the connection, not about a request

# The head of a reply. It begins with the request id, or "-" for the connection, and continues in one of two ways:
#     7 fail invalid 120 BODY    the words before the body, and the length of the body
#     7 error MESSAGE            a word, and the rest of the line
_HEAD = re.compile(
    rb"(\d{1,20}|-) (?:"
    rb"(ok|fail [a-z_]{1,64}|deqed [^ \n]{1,1024} \d{1,20}) (\d{1,12}) "
    rb"|(error|pong|authed|enqed|acked|touched|nacked)(?: ([^\n]*))?\n)",
)


_LINE_END: Final = 0x0A


class FramingError(ValueError):
    """The bytes are not replies of this protocol, so nothing more can be read from the connection."""


class Reply(NamedTuple):
    """One reply.

    ``word`` is the kind of reply: ``ok``, ``fail``, ``error``, ``pong``, ``authed``, ``enqed``, ``deqed``, ``acked``,
    ``touched`` or ``nacked``. ``text`` is the rest of the head: the code of a ``fail``, the message of an ``error``, or
    ``QUEUE ID`` for replies about a task. Only ``ok``, ``fail`` and ``deqed`` have a ``body``.

    If ``rid`` is :data:`CONNECTION_RID`, the reply is an ``error`` about the connection, which the server closes next.
    """

    rid: int
    word: str
    text: str
    body: bytes


def request(rid: int, verb: str, *words: str) -> bytes:
    """Return the bytes of a request without a body, such as ``deq``, ``ack``, ``ping`` or ``auth``.

    ``rid`` has up to 64 bits. ``words`` must not contain spaces or newlines, because these are the delimiters.
    """
    return f"{' '.join((str(rid), verb, *words))}\n".encode()


def request_with_body(rid: int, verb: str, word: str, body: bytes) -> bytes:
    """Return the bytes of a request with a body, which may contain any bytes.

    For ``enq``, ``word`` is the queue. For ``call``, ``word`` is a verb of the API, and ``body`` its document.
    """
    return b"%d %b %b %d %b\n" % (rid, verb.encode(), word.encode(), len(body), body)


class ReplyParser:
    """An incremental parser for a stream of replies. It buffers at most one incomplete reply."""

    def __init__(self, *, max_body_bytes: int = MAX_BODY_BYTES) -> None:
        self._max_body_bytes = max_body_bytes
        self._pieces: list[bytes] = []  # the buffered chunks of an incomplete reply
        self._buffered_bytes = 0
        # The size of that reply, if its head has arrived, and otherwise 0. Until so many bytes are buffered, ``feed``
        # only collects them, because joining the chunks of a large body each time would take quadratic time.
        self._needed_bytes = 0

    def feed(self, data: bytes) -> list[Reply]:
        """Add the next bytes of the stream, and return the replies that they complete, in order.

        Raises:
            FramingError: the bytes are not replies, or a body is too large. Earlier replies in ``data`` are lost, and
            the connection must be closed.
        """
        self._pieces.append(data)
        self._buffered_bytes += len(data)
        if self._buffered_bytes < self._needed_bytes:
            return []
        stream = b"".join(self._pieces) if len(self._pieces) > 1 else data
        replies: list[Reply] = []
        start = 0
        while start < len(stream) and (parsed := self._parse_reply(stream, start)) is not None:
            reply, start = parsed
            replies.append(reply)
        rest = stream[start:]
        self._pieces = [rest] if rest else []
        self._buffered_bytes = len(rest)
        # ``_parse_reply`` has counted from the start of ``stream``, but only ``rest`` is kept. If the awaited reply
        # was completed, ``start`` has passed its end, and the result is 0.
        self._needed_bytes = max(0, self._needed_bytes - start)
        return replies

    def _parse_reply(self, stream: bytes, start: int) -> tuple[Reply, int] | None:
        """Return the reply at ``start`` and the offset of the next one, or None if the reply is incomplete."""
        head = _HEAD.match(stream, start)
        if head is None:
            self._check_incomplete(stream, start)
            return None
        rid, before_length, length, line_word, message = head.groups()
        if length is None:
            text = (message or b"").decode(errors="replace")
            return Reply(_parse_rid(rid), line_word.decode(), text, b""), head.end()
        body_start = head.end()
        end = body_start + int(length)
        if end - body_start > self._max_body_bytes:
            raise FramingError(f"a reply of {int(length)} bytes, over {self._max_body_bytes}")
        if len(stream) <= end:
            self._needed_bytes = end + 1
            return None
        if stream[end] != _LINE_END:
            raise FramingError("no line end after the body of a reply")
        word, _, text = before_length.decode(errors="replace").partition(" ")
        return Reply(_parse_rid(rid), word, text, stream[body_start:end]), end + 1

    def _check_incomplete(self, stream: bytes, start: int) -> None:
        """Raise FramingError if more bytes cannot turn the data at ``start`` into the head of a reply."""
        line_end = stream.find(b"\n", start, start + MAX_HEAD_BYTES)
        if line_end >= 0 or len(stream) - start >= MAX_HEAD_BYTES:
            excerpt = stream[start : start + 40]
            raise FramingError(f"not a reply of the text protocol: {excerpt!r}")
        self._needed_bytes = 0


def _parse_rid(digits: bytes) -> int:
    return CONNECTION_RID if digits == b"-" else int(digits)
