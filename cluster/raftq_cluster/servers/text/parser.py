"""Split a stream of bytes into requests of the text protocol. No I/O: bytes in, requests out.

Finds where a request begins and ends, its request id (rid), verb, words and body. Does not check what the words mean.
If it cannot find the next request, the stream is *broken*. The protocol extends that of the queue TaskQ; see
``docs/text-protocol.md``.

A *counted* request (``enq``, ``call``) declares the length of its body, which may contain line ends. Its *head* is all
that comes before the body. Every other request ends with its line, by LF or CRLF. If a counted request declares the
length 0, its body is the rest of the line. That spares you the counting if you type requests by hand.

    7 enq /mail 5 hello    ->  (b"enq", b"7", b"/mail", b"hello")    the head is "7 enq /mail 5 "
    8 ack /mail 41         ->  (b"ack", b"8", b"/mail", b"41")

The result does not depend on how the stream was split into chunks. Between two chunks, the parser is in one of four
states:

- It is between two requests, and has stored nothing.
- It *buffers* the start of one request.
- It *skips* a body that is too large. It stores nothing, except the CR of a line end whose LF is still to come.
- The stream is broken, and the parser ignores all further bytes.
"""

import re
from collections.abc import Iterator
from typing import Final, TypeAlias

Request: TypeAlias = tuple[bytes, bytes, bytes, bytes]
"""``(verb, rid, name, rest)``: a plain tuple for speed, because one is created for each request.

- ``rid`` is the request id, without leading zeros and at most 2**64 - 1.
- ``name`` is the first word after the verb: a queue, a token, or the API verb of a ``call``. For ``deq``, it is the
  whole rest of the line.
- ``rest`` is the body of an ``enq`` or ``call``. For other verbs, it is the part of the line after ``name``.
"""

TOO_LARGE: Final = b"too large"
"""A pseudo-verb: the body of this request exceeds the limit and is skipped.

``name`` is the real verb, ``rest`` the declared length. Parsing continues with the next request.
"""
BROKEN: Final = b"broken"
"""A pseudo-verb: the rest of the stream cannot be parsed. The parser returns no requests after it.

``rid`` is that of the request that could not be parsed, or :data:`NO_RID`; ``rest`` is the error message.
"""
# The request id in an error reply that belongs to no request. It is not a number, so it cannot match a real request.
NO_RID: Final = b"-"

# The longest request line, not counting a body of declared length. Ordinary lines are far shorter.
MAX_LINE_BYTES: Final = 64 * 1024
# A body above the size limit is read and discarded if it has at most this many bytes. For a larger body, the connection
# is closed, which is cheaper than reading it.
MAX_SKIPPED_BYTES: Final = 64 * 1024 * 1024

_MAX_RID: Final = 2**64 - 1
_MAX_RID_DIGITS: Final = len(str(_MAX_RID))
# A body length (LEN) with more digits than this exceeds every limit, so it is refused without calling ``int``.
_MAX_LENGTH_DIGITS: Final = 18
_ZERO: Final = ord("0")
_NUL: Final = b"\x00"
_CR: Final = b"\r"
_ACK: Final = b"ack"
_DEQ: Final = b"deq"
# The verbs whose requests state the length of their body, as in "7 enq /mail 5 hello" (7 is the request id).
_COUNTED: Final = frozenset({b"enq", b"call"})
# The verbs that take a queue and the id of a claimed task, as in "8 ack /mail 41".
_SETTLING: Final = frozenset({_ACK, b"touch"})
_LINE_VERBS: Final = frozenset({_DEQ, _ACK, b"touch", b"nack", b"stats", b"ping", b"auth", b"help"})
_USAGE_ERRORS: Final = {
    b"enq": b"LEN and BODY are missing or cannot be read: RID enq QUEUE LEN BODY",
    b"call": b"LEN and BODY are missing or cannot be read: RID call VERB LEN BODY",
}

_RID = re.compile(rb"(\d+)(?: |$)")
# TaskQ accepts any byte in place of the space after its three verbs (such as "enqX"), so this parser does too.
_VERB = re.compile(rb"(?:(enq|deq|ack)(?:.|$)|([a-z]+)(?: |$))")
# Matches a request up to its body, such as "7 enq /mail 5 ". The groups are the request id, "enq", "call", the name,
# and the sign and the digits of the body's length. The pattern is unambiguous, which rules out excessive backtracking.
_COUNTED_HEAD = re.compile(rb"(\d+) (?:(enq).|(call) )([^ ]*) ([+-]?)(\d+) ")
_LEN_GROUP: Final = 6


class _BrokenStreamError(Exception):
    """The parser cannot find the beginning of the next request."""

    def __init__(self, rid: bytes, why: bytes) -> None:
        super().__init__(why)
        self.rid = rid
        self.why = why


class _Head:
    """The part of a request before its body, with the body's length and offset."""

    __slots__ = ("body_start", "length", "name", "rid", "verb")

    def __init__(self, match: re.Match[bytes]) -> None:
        rid, enq, call, self.name, sign, length = match.groups()
        digits = length.lstrip(b"0")
        self.rid = _canonical_rid(rid)
        self.verb: bytes = enq or call
        self.body_start = match.end()
        if sign == b"-":
            raise _BrokenStreamError(self.rid, b"LEN cannot be negative")
        if len(digits) > _MAX_LENGTH_DIGITS:
            raise _BrokenStreamError(self.rid, b"too_large: LEN is beyond every limit")
        self.length = int(digits)

    @property
    def body_end(self) -> int:
        """The offset just past the body, where the line end must follow."""
        return self.body_start + self.length


class RequestParser:
    """Reads the requests of one connection.

    Args:
        max_body_bytes: the largest allowed body; a request with a larger one is returned as :data:`TOO_LARGE`.
    """

    def __init__(self, max_body_bytes: int) -> None:
        self.sends_nul_after_ack = False
        """Whether a NUL byte has followed an ``ack``, which identifies TaskQ's Go client."""
        self.held_bytes = 0
        """The number of buffered bytes of an incomplete request."""
        self._max_body_bytes = max_body_bytes
        # A line must not exceed ``max_body_bytes`` either. The fast path of ``_parse`` checks only the length of the
        # line, and would otherwise accept an oversized body.
        self._max_line_bytes = min(MAX_LINE_BYTES, max_body_bytes)
        # The chunks of an incomplete request. They are parsed again once their total size reaches ``_wanted_bytes``,
        # which is 0 if the needed size is unknown.
        self._buffered: list[bytes] = []
        self._wanted_bytes = 0
        # While an oversized body is being discarded: the head of its request, and how many bytes are still to come.
        self._skipped: _Head | None = None
        self._skip_bytes = 0
        self._last_verb = b""  # the verb of the last request that ``feed`` has returned
        self._is_broken = False

    def feed(self, data: bytes) -> list[Request]:
        """Parse the next bytes of the stream, and return the requests that they complete, in order."""
        requests: list[Request] = []
        if self._is_broken:
            return requests
        try:
            if self._skipped is not None:
                after_body = self._skip(self._skipped, data)
                if after_body is None:
                    return requests
                data = after_body
            if self._buffered:
                self._buffered.append(data)
                self.held_bytes += len(data)
                if self.held_bytes < self._wanted_bytes:
                    return requests
                data = self._take_buffered(requests)
            self._parse(data, requests)
        except _BrokenStreamError as broken:
            self._is_broken = True
            self._clear_buffer()
            requests.append((BROKEN, broken.rid, b"", broken.why))
        if requests:
            self._last_verb = requests[-1][0]
        return requests

    def _take_buffered(self, requests: list[Request]) -> bytes:
        """Return the buffered bytes that remain to be parsed.

        If the buffer begins with a complete long request that ends with LF, this method parses that request itself, so
        that the body is copied only once. It appends the request to ``requests``, and returns only the bytes after it.
        """
        chunks = self._buffered
        head = self._parse_head(chunks[0]) if self._wanted_bytes > MAX_LINE_BYTES else None
        if head is not None:
            last = chunks[-1]
            # The offset in the last chunk at which the body ends.
            end = len(last) - (self.held_bytes - head.body_end)
            if end >= 0 and last[end : end + 1] == b"\n":
                body = b"".join([chunks[0][head.body_start :], *chunks[1:-1], last[:end]])
                requests.append((head.verb, head.rid, head.name, body))
                return last[end + 1 :]
        return b"".join(chunks)

    def _parse(self, data: bytes, requests: list[Request]) -> None:
        """Parse all complete requests in ``data``, and buffer the rest.

        For speed, common requests are parsed inline, by splitting the data into lines and each line into words. All
        other lines go to :meth:`_parse_slowly`. The benchmark is ``scripts/bench text-1024``.
        """
        self._clear_buffer()
        lines = data.split(b"\n")
        tail = lines.pop()  # the bytes after the last line end
        # If a body spans several lines, ``_parse_slowly`` consumes them from this iterator, so the loop skips them.
        following = iter(lines)
        max_line_bytes = self._max_line_bytes
        append = requests.append
        for line in following:
            words = line.split(b" ", 4)
            rid = words[0]
            # The fast path takes only request ids that need no normalization: without a leading zero, and with too few
            # digits to exceed the maximum.
            if rid.isdigit() and rid[0] != _ZERO and len(rid) < _MAX_RID_DIGITS:
                count = len(words)
                if count == 5:  # RID enq|call NAME LEN BODY, with the whole body in this line
                    _, verb, name, length, rest = words
                    fits = length == b"%d" % len(rest) and len(line) <= max_line_bytes
                    if fits and verb in _COUNTED:
                        append((verb, rid, name, rest))
                        continue
                elif count == 4:  # RID ack|touch QUEUE ID
                    _, verb, name, rest = words
                    if verb in _SETTLING and rest.isdigit() and len(line) <= max_line_bytes:
                        append((verb, rid, name, rest))
                        continue
                elif count == 3 and words[1] == _DEQ and len(line) <= max_line_bytes:
                    name = words[2]
                    if name[-1:] != _CR:
                        append((_DEQ, rid, name, b""))
                        continue
            incomplete = self._parse_slowly(line, following, requests)
            if incomplete:
                # The request's body has consumed all remaining lines, and continues in the tail.
                tail = b"%b\n%b" % (incomplete, tail)
        self._handle_incomplete(self._without_nuls(tail, requests), requests)

    def _parse_slowly(
        self, line: bytes, following: Iterator[bytes], requests: list[Request]
    ) -> bytes:
        """Read the request that begins with ``line``, taking more lines if its body has line ends.

        Return the bytes read if the request is incomplete, otherwise ``b""``.
        """
        line = self._without_nuls(line, requests)
        head = self._parse_head(line)
        if head is None:
            requests.append(self._parse_line_request(line))
            return b""
        text = _join_lines(line, following, head.body_end)
        if len(text) < head.body_end:
            return text
        # Errors must come in the same order whether a request arrives in one chunk or in several. So check the body's
        # size first, and the line end second.
        is_too_large = head.length > self._max_body_bytes
        if is_too_large:
            requests.append(_too_large(head))
        if text[head.body_end :] not in (b"", _CR):
            raise _no_line_end(head)
        if not is_too_large:
            requests.append((head.verb, head.rid, head.name, text[head.body_start : head.body_end]))
        return b""

    def _handle_incomplete(self, tail: bytes, requests: list[Request]) -> None:
        """Buffer the start of an incomplete request, or begin to skip its oversized body. Raise if it is malformed."""
        if not tail:
            return
        head = self._parse_head(tail)
        if head is None:
            if len(tail) > self._max_line_bytes:
                raise self._too_long(tail)
            self._buffer(tail, wanted_bytes=0)
            return
        is_too_large = head.length > self._max_body_bytes
        if is_too_large:
            requests.append(_too_large(head))
        # The line feed has not arrived yet, so only the CR of a CRLF may follow the body.
        after_body = tail[head.body_end :]
        if after_body not in (b"", _CR):
            raise _no_line_end(head)
        if is_too_large:
            self._skipped = head
            self._skip_bytes = max(0, head.body_end - len(tail))
            if after_body:
                self._buffer(_CR, wanted_bytes=0)
        else:
            line_end = b"\r\n" if after_body else b"\n"
            self._buffer(tail, wanted_bytes=head.body_end + len(line_end))

    def _skip(self, head: _Head, data: bytes) -> bytes | None:
        """Discard the rest of an oversized body. Return the bytes after its line end; None until that arrives."""
        dropped = min(self._skip_bytes, len(data))
        self._skip_bytes -= dropped
        # While a body is skipped, the buffer is empty or holds only the CR of the final CRLF.
        after_body = b"".join(self._buffered) + data[dropped:]
        self._clear_buffer()
        if not after_body:
            return None
        if after_body == _CR:
            self._buffer(_CR, wanted_bytes=0)
            return None
        for line_end in (b"\n", b"\r\n"):
            if after_body.startswith(line_end):
                self._skipped = None
                return after_body[len(line_end) :]
        raise _no_line_end(head)

    def _parse_head(self, text: bytes) -> _Head | None:
        """Parse the head (the part before the body) of a request that declares its body's length.

        Return None for any other request, or if the head is incomplete. Also return None if the declared length is 0,
        which means that the body is the rest of the line.
        """
        if not text[:1].isdigit():
            raise _BrokenStreamError(NO_RID, b"a request starts with its id, a number")
        match = _COUNTED_HEAD.match(text)
        if match is None or not match[_LEN_GROUP].lstrip(b"0"):
            return None
        if match.end() > self._max_line_bytes:
            raise self._too_long(text)
        return _Head(match)

    def _parse_line_request(self, line: bytes) -> Request:
        """Parse a single-line request that declares no body length, or the length 0."""
        if len(line) > self._max_line_bytes:
            raise self._too_long(line)
        counted = _COUNTED_HEAD.match(line)
        line = line.removesuffix(_CR)
        if counted is not None:  # LEN is 0, so the body is the rest of the line
            digits, enq, call, name, _sign, _length = counted.groups()
            return enq or call, _canonical_rid(digits), name, line[counted.end() :]
        rid_match = _RID.match(line)
        if rid_match is None:
            raise _BrokenStreamError(NO_RID, b"a request starts with its id, a number, and a space")
        rid = _canonical_rid(rid_match[1])
        verb_match = _VERB.match(line, rid_match.end())
        verb = b"" if verb_match is None else verb_match[1] or verb_match[2]
        if verb_match is None or verb not in _LINE_VERBS:
            raise _BrokenStreamError(
                rid, _USAGE_ERRORS.get(verb, b"unknown verb; RID help lists all verbs")
            )
        words = line[verb_match.end() :]
        if verb == _DEQ:  # for ``deq``, the whole rest of the line is the queue's name
            return verb, rid, words, b""
        name, _, rest = words.partition(b" ")
        return verb, rid, name, rest

    def _without_nuls(self, text: bytes, requests: list[Request]) -> bytes:
        """Strip the leading NUL bytes that TaskQ's Go client sends after each ``ack``."""
        if not text.startswith(_NUL):
            return text
        if (requests[-1][0] if requests else self._last_verb) == _ACK:
            self.sends_nul_after_ack = True
        return text.lstrip(_NUL)

    def _too_long(self, text: bytes) -> _BrokenStreamError:
        digits, space, _ = text[: self._max_line_bytes].partition(b" ")
        rid = _canonical_rid(digits) if space and digits.isdigit() else NO_RID
        why = b"too_large: a line has at most %d bytes" % self._max_line_bytes
        return _BrokenStreamError(rid, why)

    def _buffer(self, tail: bytes, *, wanted_bytes: int) -> None:
        self._buffered = [tail]
        self.held_bytes = len(tail)
        self._wanted_bytes = wanted_bytes

    def _clear_buffer(self) -> None:
        self._buffered = []
        self.held_bytes = 0
        self._wanted_bytes = 0


def _canonical_rid(digits: bytes) -> bytes:
    """Return a request id without leading zeros. The original TaskQ server strips them in its replies too."""
    rid = digits.lstrip(b"0") or b"0"
    if len(rid) > _MAX_RID_DIGITS or int(rid) > _MAX_RID:
        raise _BrokenStreamError(NO_RID, b"a request's id is at most 2^64 - 1")
    return rid


def _join_lines(line: bytes, following: Iterator[bytes], end: int) -> bytes:
    """Join a line with the following lines. Stop when the result has at least ``end`` bytes, or the lines run out."""
    chunks = [line]
    size = len(line)
    while size < end and (more := next(following, None)) is not None:
        chunks.append(more)
        size += 1 + len(more)
    return b"\n".join(chunks)


def _too_large(head: _Head) -> Request:
    if head.length > MAX_SKIPPED_BYTES:
        raise _BrokenStreamError(head.rid, b"too_large: LEN is beyond every limit")
    return TOO_LARGE, head.rid, head.verb, b"%d" % head.length


def _no_line_end(head: _Head) -> _BrokenStreamError:
    return _BrokenStreamError(head.rid, b"no line end after the body: LEN does not fit")
