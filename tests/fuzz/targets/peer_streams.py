"""Fuzz the byte stream of a peer connection. Garbage at any point closes that connection, and has no other effect.

The first byte chooses what is tested: an inbound connection, an outbound connection, or only the frame reader.
"""

import asyncio
from collections.abc import Iterator
from typing import Any, Final

from raftq_cluster.backends.raft.messages import AppliedHashRequest, StatusUpdate, encode
from raftq_cluster.backends.raft.transport.api import MAX_FRAME_BYTES, PeerError, PeerIdentity
from raftq_cluster.backends.raft.transport.framing import (
    LENGTH_BYTES,
    MAX_HELLO_BYTES,
    FrameReader,
    frame_header,
)
from raftq_cluster.backends.raft.transport.handshake import (
    Hello,
    HelloAccepted,
    HelloChallenge,
    HelloRefused,
    pack,
)
from raftq_cluster.backends.raft.transport.inbound import InboundConnection
from raftq_cluster.backends.raft.transport.outbound import HelloReplyCheck, OutboundConnection
from raftq_cluster.backends.raft.transport.shard_gate import ShardGate
from raftq_cluster.backends.raft.transport.trust import Trust
from tests.fuzz.source import Source
from tests.support.in_process.text_transport import FakeTransport
from tests.support.virtual.peer_nodes import TrustAll

SECRET: Final = b"a secret"
ME: Final = PeerIdentity("c1", "n1", "birth-n1", (3, 4))
LIMITS: Final = (1, 20, MAX_HELLO_BYTES, MAX_FRAME_BYTES)


class Host:
    """A fake of the network and its callbacks. It admits peers of its own cluster, and records what it receives."""

    address = "127.0.0.1:7678"

    def __init__(self) -> None:
        # Random bytes never pass authentication, and would not reach the code behind it.
        self.trust: Trust = TrustAll(lambda: SECRET, uses_tls=False)
        self.callbacks: Any = self
        self.frames: list[bytes] = []
        self.error_log: list[str] = []
        self.shards: ShardGate | None = None
        self.identified_as = ""
        self.is_closed = False

    def identity(self) -> PeerIdentity:
        return ME

    def check_membership(self, peer: PeerIdentity) -> str:
        return "" if peer.cluster_id == ME.cluster_id else "another cluster"

    def check_version(self, peer: PeerIdentity) -> str:
        return "too old" if peer.max_log_format > 1 else ""

    def check_rollback(self, peer: PeerIdentity) -> str:
        return "rolled back" if peer.log_end == (1, 1) else ""

    def on_frame(self, peer: str, frame: bytes) -> None:
        assert peer == self.identified_as
        if frame.startswith(b"\xc1"):
            raise PeerError("poison")
        self.frames.append(frame)

    def on_slow_frame(self, peer: str) -> None:
        pass

    def on_received(self) -> None:
        """Do nothing, because the frames are only recorded."""

    async def on_ask(self, peer: PeerIdentity, question: bytes) -> bytes:
        if question.startswith(b"\xc1"):
            raise PeerError("a bad question")
        return b"%d of %b" % (len(question), peer.node_id.encode(errors="replace"))

    def on_connected(self, connection: InboundConnection) -> None:
        """Do nothing, because the target already has the connection."""

    def check_running(self, hello: Hello) -> str:
        return ""

    def on_identified(self, connection: InboundConnection, hello: Hello) -> None:
        assert not self.identified_as, "the peer was identified twice"
        self.identified_as = hello.node_id

    def on_closed(self, connection: InboundConnection) -> None:
        self.is_closed = True

    def log_refusal(self, peer: str, reason: str) -> None:
        self.error_log.append(reason)


def fuzz(data: bytes) -> None:
    """Feed ``data`` in chunks to a connection or to the frame reader."""
    source = Source(data)
    side = source.below(3)
    if side == 2:
        _frames(source)
    else:
        asyncio.run((_inbound, _outbound)[side](source))


def _read(limit: int, chunks: list[bytes]) -> tuple[list[bytes], bool]:
    reader = FrameReader(limit)
    frames: list[bytes] = []
    try:
        for chunk in chunks:
            frames += reader.feed(chunk)
            assert len(reader._buffer) <= LENGTH_BYTES + limit + len(chunk)
    except PeerError:
        return frames, False
    return frames, True


def _frames(source: Source) -> None:
    limit = source.pick(LIMITS)
    chunks = source.chunks(stream := source.rest())
    whole, is_valid = _read(limit, [stream])
    chunked, is_chunked_valid = _read(limit, chunks)
    assert (chunked, is_chunked_valid) == (whole, is_valid) or not is_valid
    assert chunked[: len(whole)] == whole[: len(chunked)]
    sent = b"".join(frame_header(frame) + frame for frame in whole)
    assert stream.startswith(sent)


async def _inbound(source: Source) -> None:
    host = Host()
    connection = InboundConnection(host)
    transport = FakeTransport(connection)
    for chunk in _stream(source):
        if transport.is_closing():
            break
        connection.data_received(chunk)
        limit = MAX_FRAME_BYTES if host.identified_as else 1 << 20
        assert len(connection._reader._buffer) <= limit + LENGTH_BYTES + len(chunk)
    for _ in range(3):
        await asyncio.sleep(0)
    assert bool(host.error_log) <= transport.is_closing(), "it logs a refusal but stays open"
    transport.lose()
    assert host.is_closed


def _stream(source: Source) -> list[bytes]:
    """Return the chunks of a stream: usually a valid or nearly valid hello, followed by arbitrary bytes."""
    sent = b""
    if source.below(4):
        hello = Hello(
            min_protocol=source.pick((2, 2, 1, 0, 3, -(2**63))),
            max_protocol=source.pick((2, 2, 1, 0, 2**64 - 1)),
            purpose=source.pick(("peer", "peer", "ask", "", "x")),
            cluster_id=source.pick(("c1", "c1", "", "c2")),
            node_id=source.pick(("n2", "n2", "", "n" * 100)),
            data_dir_id="b2",
            to=source.pick(("n1", "", "n3")),
            end=source.pick((None, (1, 2), (1, 1))),
            nonce=source.pick((b"", b"", b"1")),
        )
        frame = pack(hello)
        if source.below(4) == 0:
            at = source.below(len(frame))
            frame = frame[:at] + source.take(1) + frame[at + source.below(2) :]
        sent = frame_header(frame) + frame if frame else b""
    return source.chunks(sent + source.rest())


async def _outbound(source: Source) -> None:
    acceptances: list[HelloAccepted] = []
    hello = Hello(
        min_protocol=2,
        max_protocol=2,
        purpose="ask",
        cluster_id="c1",
        node_id="n1",
        data_dir_id="b",
    )

    class AnyPeer(HelloReplyCheck):
        def check_acceptance(self, accepted: HelloAccepted, *_: Any, **__: Any) -> None:
            acceptances.append(accepted)

    check = AnyPeer(Host.address, hello, Host().trust, lambda _: "")
    connection = OutboundConnection(hello, check, source.pick((b"", SECRET)))
    transport = FakeTransport(connection)
    for chunk in source.chunks(source.rest()):
        if transport.is_closing():
            break
        connection.data_received(chunk)
        assert len(connection._reader._buffer) <= (1 << 20) + LENGTH_BYTES + len(chunk)
    transport.lose()
    assert connection.ready.done()
    assert connection.response.done()
    assert isinstance(connection.ready.exception() or PeerError(), PeerError)
    assert isinstance(connection.response.exception() or PeerError(), PeerError)
    assert connection.response.exception() or acceptances, (
        "accepted a response from an unidentified peer"
    )


def seeds() -> Iterator[bytes]:
    """Yield both sides of a handshake, followed by frames."""
    frames = b"".join(
        frame_header(frame) + frame
        for frame in (encode(AppliedHashRequest(1)), encode(StatusUpdate({"a": 1})))
    )
    yield bytes((0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1)) + frames + bytes((2, 9, 30))
    yield bytes((0, 1, 0, 0, 2, 0, 0, 0, 0, 0, 1)) + frame_header(b"what?") + b"what?"
    yield bytes((0, 1, 0, 0, 0, 1, 0, 0, 2, 0, 1)) + frames
    yield bytes((0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 1)) + frame_header(b"x" * 32) + b"x" * 32 + frames
    yield bytes((0, 0)) + b"GET / HTTP/1.1\r\n\r\n"
    yield bytes((0, 0)) + frame_header(b"\x80") + b"\x80"
    for sent in (
        HelloAccepted(protocol=2, cluster_id="c1", node_id="n2", data_dir_id="b2"),
        HelloRefused(why="no", is_final=True),
        HelloRefused(why="no", is_final=True, is_rolled_back=True),
    ):
        frame = pack(sent)
        yield b"\1\0" + frame_header(frame) + frame + frame_header(b"answer") + b"answer"
    frame = pack(HelloChallenge(nonce=b"1"))
    yield b"\1\1" + frame_header(frame) + frame + frame_header(b"x" * 32) + b"x" * 32
    yield b"\2\1" + frame_header(b"abc") + b"abc" + frame_header(b"x" * 20) + b"x" * 20
    yield b"\2\3" + frame_header(b"abc") + b"abc" + b"\xff\xff\xff\xff"
