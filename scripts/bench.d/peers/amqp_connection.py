"""A minimal, low-overhead RabbitMQ client: AMQP 0-9-1, one channel, small messages.

``rabbitmq.py`` loads RabbitMQ with it. Source of the numbers: the protocol's own list of methods, amqp0-9-1.xml.
"""

import asyncio
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, cast

METHOD: Final = 1
BODY: Final = 3
END: Final = b"\xce"
FRAME: Final = struct.Struct(">BHI")  # kind, channel, bytes that follow before END

# AMQP methods, each with its class id in the upper 16 bits and its method id in the lower 16.
START_OK: Final = 10 << 16 | 11
TUNE: Final = 10 << 16 | 30
TUNE_OK: Final = 10 << 16 | 31
OPEN: Final = 10 << 16 | 40
CLOSE: Final = 10 << 16 | 50
CHANNEL_OPEN: Final = 20 << 16 | 10
CHANNEL_CLOSE: Final = 20 << 16 | 40
DECLARE: Final = 50 << 16 | 10
QOS: Final = 60 << 16 | 10
CONSUME: Final = 60 << 16 | 20
PUBLISH: Final = 60 << 16 | 40
DELIVER: Final = 60 << 16 | 60
ACK: Final = 60 << 16 | 80
CONFIRM: Final = 85 << 16 | 10
NO_TABLE: Final = bytes(4)


def short(text: str) -> bytes:
    return bytes([len(text)]) + text.encode()


def long(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def frame(kind: int, data: bytes, channel: int = 1) -> bytes:
    return FRAME.pack(kind, channel, len(data)) + data + END


def method(number: int, arguments: bytes, channel: int = 1) -> bytes:
    return frame(METHOD, number.to_bytes(4, "big") + arguments, channel)


class Connection(asyncio.Protocol):
    """Publishes to one queue, or gets its messages. ``on_message`` gets each delivery tag, for ``ack``."""

    def __init__(self, queue: str, on_message: Callable[[int], None] = lambda _tag: None) -> None:
        self._queue = queue
        self._on_message = on_message
        self._loop = asyncio.get_running_loop()
        self._answers: deque[asyncio.Future[bytes]] = deque()
        self._rest = b""
        self._out: list[bytes] = []
        self._tag = 0
        self.on_confirmed: Callable[[], None] = lambda: None
        self.confirmed_tag = 0  # the number of the last confirmed message
        self._publish = method(PUBLISH, bytes(2) + short("") + short(queue) + b"\0")

    async def begin(self) -> None:
        """Log in and open the channel."""
        await self._ask(b"AMQP\x00\x00\x09\x01")
        login = NO_TABLE + short("PLAIN") + long(b"\0guest\0guest") + short("en_US")
        tune = await self._ask(method(START_OK, login, 0))
        limits = tune[4:10] + bytes(2)  # accept the server's limits, and disable heartbeats
        self._send(method(TUNE_OK, limits, 0))
        await self._ask(method(OPEN, short("/") + short("") + b"\0", 0))
        await self._ask(method(CHANNEL_OPEN, short("")))

    async def declare(self) -> None:
        """Declare a durable quorum queue."""
        table = short("x-queue-type") + b"S" + long(b"quorum")
        await self._ask(method(DECLARE, bytes(2) + short(self._queue) + b"\x02" + long(table)))

    async def confirm(self) -> None:
        """Enable publisher confirms."""
        await self._ask(method(CONFIRM, b"\0"))

    async def consume(self, prefetch: int) -> None:
        """Start consuming, with a prefetch limit."""
        await self._ask(method(QOS, bytes(4) + prefetch.to_bytes(2, "big") + b"\0"))
        await self._ask(
            method(CONSUME, bytes(2) + short(self._queue) + short("") + b"\0" + NO_TABLE)
        )

    def publish(self, body: bytes) -> None:
        """Publish a persistent message."""
        head = struct.pack(">HHQHB", PUBLISH >> 16, 0, len(body), 0x1000, 2)
        self._send(self._publish + frame(2, head) + frame(BODY, body))

    def ack(self, tag: int) -> None:
        """Acknowledge a message. The server does not respond."""
        self._send(method(ACK, tag.to_bytes(8, "big") + b"\0"))

    def close(self) -> None:
        self._transport.abort()

    def _ask(self, data: bytes) -> asyncio.Future[bytes]:
        answer: asyncio.Future[bytes] = self._loop.create_future()
        self._answers.append(answer)
        self._send(data)
        return answer

    def _send(self, data: bytes) -> None:
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out.append(data)

    def _flush(self) -> None:
        self._transport.write(b"".join(self._out))
        self._out.clear()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        data = self._rest + data
        at = 0
        while len(data) - at >= FRAME.size:
            kind, _, size = FRAME.unpack_from(data, at)
            begin = at + FRAME.size
            if len(data) <= begin + size:
                break
            if kind == METHOD:
                self._take(data[begin : begin + size])
            elif kind == BODY:
                self._on_message(self._tag)
            at = begin + size + len(END)
        self._rest = data[at:]

    def _take(self, answer: bytes) -> None:
        number = int.from_bytes(answer[:4], "big")
        if number == DELIVER:
            begin = 5 + answer[4]  # after the consumer tag
            self._tag = int.from_bytes(answer[begin : begin + 8], "big")
        elif number in {CLOSE, CHANNEL_CLOSE}:
            raise ConnectionError(f"RabbitMQ closes the connection: {answer!r}")
        elif number == ACK:
            self.confirmed_tag = int.from_bytes(answer[4:12], "big")
            self.on_confirmed()
        else:
            self._answers.popleft().set_result(answer)
