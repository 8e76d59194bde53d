"""Fuzz the text client with arbitrary replies. It must report no false success, and raise only ``RaftqError``."""

import asyncio
from collections.abc import Iterator
from typing import Final

from raftq.transport.text import TextChannel, _Connection
from raftq.transport.urls import Address
from raftq.wire.text import CONNECTION_RID, FramingError, Reply, ReplyParser
from tests.fuzz.client_calls import CALLS, RESPONSE_BODIES, check_ok_response, make_call
from tests.fuzz.source import Source
from tests.support.in_process.text_transport import FakeTransport

HEADS: Final = (b"1 ok %d %b\n", b"1 ok %d %b\n", b"1 fail dependency %d %b\n", b"1 fail nonsense %d %b\n",
                b"2 ok %d %b\n", b"01 ok %d %b\n", b"1 deqed q 1 %d %b\n")  # fmt: skip
LINES: Final = (b"1 error no\n", b"1 error unavailable: none\n", b"- error bad_request: what?\n", b"1 pong\n",
                b"1 authed\n", b"1 enqed q 1\n", b"HTTP/1.1 400 Bad Request\r\n\r\n", b"1 ok 5 abc", b"\xff\n", b"\n",
                b"1 ok 999999999999 x\n")  # fmt: skip


class FakeNode(FakeTransport):
    """Answers the first request with the given chunks of bytes, and disconnects."""

    def __init__(self, protocol: _Connection, chunks: list[bytes]) -> None:
        self._loop = asyncio.get_running_loop()
        self._chunks = chunks
        self._is_lost = False
        super().__init__(protocol)  # type: ignore[arg-type] # it also has ``data_received``

    def write(self, data: bytes | bytearray | memoryview) -> None:
        super().write(data)
        self._loop.call_soon(self._answer)

    def _answer(self) -> None:
        while self._chunks and not self._is_closing:
            self._protocol.data_received(self._chunks.pop(0))
        self.abort()

    def abort(self) -> None:
        super().abort()
        if not self._is_lost:
            self._is_lost = True
            self._loop.call_soon(self._protocol.connection_lost, None)


class Channel(TextChannel):
    """A text channel that is connected to a ``FakeNode``."""

    def __init__(self, chunks: list[bytes]) -> None:
        super().__init__(Address("raftq", "node", 1))
        self._chunks = chunks

    async def _open(self) -> _Connection:
        self._connecting = None
        self._connection = _Connection("node", 1.0, 1.0)
        FakeNode(self._connection, self._chunks)
        return self._connection


def fuzz(data: bytes) -> None:
    """Answer a client call with replies generated from ``data``, and check the outcome."""
    source = Source(data)
    call = source.pick(CALLS)
    response = b"".join(_generate_reply(source) for _ in range(source.below(4)))
    chunks = source.chunks(response + source.rest())
    replies = _replies(chunks)
    result, error = asyncio.run(make_call(call, Channel(list(chunks))))
    matching = [reply for reply in replies if reply.rid in (1, CONNECTION_RID)]
    if matching and matching[0].word == "ok":
        check_ok_response(call, matching[0].body, result, error)
    elif not matching or matching[0].rid != CONNECTION_RID:
        assert error is not None, "the call succeeded without an ok reply"
        if call.is_write and not replies:
            assert error.code in ("outcome_unknown", "protocol")


def _generate_reply(source: Source) -> bytes:
    if source.below(4) == 3:
        return source.pick(LINES)
    body = source.pick(RESPONSE_BODIES).encode()
    if source.below(8) == 7:
        at = source.below(len(body))
        body = body[:at] + source.blob(3) + body[at + source.below(3) :]
    return source.pick(HEADS) % (len(body), body)


def _replies(chunks: list[bytes]) -> list[Reply]:
    """Return the replies before the first framing error, and check that the chunking does not affect them."""
    stream = b"".join(chunks)
    single, _ = _read([stream[at : at + 1] for at in range(len(stream))])
    chunked, is_chunked_valid = _read(chunks)
    whole, is_valid = _read([stream])
    assert is_chunked_valid == is_valid
    if is_valid:
        assert chunked == whole == single
    assert single[: len(chunked)] == chunked
    return chunked


def _read(chunks: list[bytes]) -> tuple[list[Reply], bool]:
    parser = ReplyParser(max_body_bytes=5_000)
    replies: list[Reply] = []
    try:
        for chunk in chunks:
            replies += parser.feed(chunk)
    except FramingError:
        return replies, False
    return replies, True


def seeds() -> Iterator[bytes]:
    """Yield each call with each response body, and with unrelated or malformed lines."""
    for number in range(len(CALLS)):
        for answer in range(len(RESPONSE_BODIES)):
            yield bytes((number, 1, 0, answer, 0, 0))
        yield bytes((number, 1, 0, 0, 2)) + bytes((3, 4, 9, 30))
    for line in range(len(LINES)):
        yield bytes((0, 2, 3, line, 0, 0, 0, 2))
    yield b"\0\0\0" + b"SSH-2.0-OpenSSH_9.2\r\n"
