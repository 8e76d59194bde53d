"""Connections that other nodes make to this one.

Each connection begins with a handshake. Depending on the purpose in the hello, it then carries a member's frames,
carries one request and its response (see ``Network.ask``), or is handed over to the shard protocol.

``authentication`` describes the handshake.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from raftq_cluster.backends.raft.transport.api import (
    MAX_FRAME_BYTES,
    SLOW_FRAME_S,
    NodeRejectedError,
    PeerCallbacks,
    PeerError,
    PeerIdentity,
    RolledBackError,
)
from raftq_cluster.backends.raft.transport.authentication import FrameSigner, new_nonce
from raftq_cluster.backends.raft.transport.fence import check_not_replaced
from raftq_cluster.backends.raft.transport.framing import FrameReader, frame_header
from raftq_cluster.backends.raft.transport.handshake import (
    ASK,
    PEER,
    SHARD,
    Hello,
    HelloAccepted,
    HelloChallenge,
    HelloRefused,
    check_release,
    common_protocol,
    pack,
    read_hello,
)
from raftq_cluster.backends.raft.transport.shard_gate import ShardGate
from raftq_cluster.backends.raft.transport.trust import Credentials, Trust

HANDSHAKE_S: Final = 2.0
MAX_REQUEST_BYTES: Final = 1 << 20
_SHARD_MISMATCH: Final = (
    "a node of another shard has another secret: give all nodes the same --shards file"
)
# How long this node may take to answer a peer's request. It is long, because a request to join the cluster has to wait
# until a log entry is committed.
RESPONSE_S: Final = 15.0


class InboundCallbacks(Protocol):
    """What an accepted connection needs from the network that owns it."""

    callbacks: PeerCallbacks
    trust: Trust
    shards: ShardGate | None

    @property
    def address(self) -> str:
        """The ``HOST:PORT`` that this node advertises."""
        ...

    def on_connected(self, connection: "InboundConnection") -> None:
        """Register a new connection whose peer is not identified yet."""
        ...

    def on_identified(self, connection: "InboundConnection", hello: Hello) -> None:
        """Record that this connection belongs to the member in ``hello``, replacing any older connection from it."""
        ...

    def check_running(self, hello: Hello) -> str:
        """Return a reason to refuse the member if it is already running at another address, otherwise ""."""
        ...

    def on_closed(self, connection: "InboundConnection") -> None:
        """Unregister a connection that was closed, or handed over to the shard protocol."""
        ...

    def log_refusal(self, peer: str, reason: str) -> None:
        """Log why a connection is closed. Repeated reasons are suppressed."""
        ...


class InboundConnection(asyncio.Protocol):
    """One accepted connection."""

    def __init__(self, network: InboundCallbacks) -> None:
        self._network = network
        self._trust = network.trust
        self._reader = FrameReader()
        self._transport: asyncio.Transport | None = None
        # Handles the next frame. It changes as the handshake proceeds: ``_on_hello``, then ``_on_authentication`` if a
        # secret is used, and finally ``_on_frame`` or ``_on_request``.
        self._frame_handler: Callable[[bytes], None] = self._on_hello
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._hello: Hello | None = None
        # The credentials for connections between shards, as they were during the handshake. ``ShardGate.watch`` closes
        # the connection if they change later.
        self._shard_credentials: object = None
        self._secret = b""  # the cluster secret, if the handshake uses it
        self._signer: FrameSigner | None = None
        self.peer = ""  # the member's id, once the handshake is complete
        # True once the same member has opened a newer connection. Frames on this connection are then dropped.
        self.is_replaced = False
        self._loop = asyncio.get_running_loop()
        self.last_received_s = 0.0  # event loop time at which data last arrived
        # When to call ``on_slow_frame`` if the current frame is still incomplete. 0 after a frame is complete.
        self._slow_frame_due_s = 0.0

    # --- asyncio ------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake timeout and register the connection."""
        # Use a cast, not ``isinstance``, because uvloop's transport does not subclass asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._timer = self._loop.call_later(HANDSHAKE_S, self.abort)
        self._network.on_connected(self)

    def data_received(self, data: bytes) -> None:
        """Handle the received frames. A protocol error closes only this connection."""
        self.last_received_s = now_s = self._loop.time()
        self._slow_frame_due_s = self._slow_frame_due_s or now_s + SLOW_FRAME_S
        try:
            for frame in self._reader.feed(data):
                if self.is_replaced:
                    return
                self._slow_frame_due_s = 0.0
                self._frame_handler(frame)
        except PeerError as error:
            self._network.log_refusal(self.peer, f"a peer connection is closed: {error}")
            self.abort()
        if self.peer and not self.is_replaced:
            if 0 < self._slow_frame_due_s <= now_s:
                self._slow_frame_due_s = now_s + SLOW_FRAME_S
                self._network.callbacks.on_slow_frame(self.peer)
            self._network.callbacks.on_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel pending work and unregister the connection."""
        del exc
        self._stop_timer()
        if self._task is not None:
            self._task.cancel()
        # The handler is a bound method, so it forms a reference cycle with this object. Replace it, so that this object
        # and any partly received frame are freed at once.
        self._frame_handler = _ignore_frame
        self._network.on_closed(self)

    # --- the handshake ------------------------------------------------------------------------

    def _on_hello(self, frame: bytes) -> None:
        """Send a challenge if both nodes have a secret. Otherwise accept or refuse the hello at once.

        A peer that has a secret includes a nonce in its hello.
        """
        hello = read_hello(frame)
        if hello.purpose == SHARD and self._network.shards is not None:
            self._trust = self._network.shards.trust  # shards have a secret of their own
            self._shard_credentials = self._network.shards.credentials()
        secret = self._trust.secret
        if not hello.nonce or secret is None:
            self._accept_or_refuse(hello)
            return
        self._secret = b"" if hello.purpose == SHARD else secret()
        challenge = pack(HelloChallenge(nonce=new_nonce()))
        signer = FrameSigner(secret(), frame, challenge, accepts=True)  # this is the accepting side
        self._frame_handler = lambda signed_frame: self._on_authentication(
            hello, signer, signed_frame
        )
        self._write(challenge)

    def _on_authentication(self, hello: Hello, signer: FrameSigner, signed_frame: bytes) -> None:
        try:
            signer.open(signed_frame)
        except PeerError as error:
            self._refuse(error)
            why = _SHARD_MISMATCH if hello.purpose == SHARD else str(error)
            raise PeerError(f"{why} (it says that it is node {hello.node_id})") from None
        self._signer = signer
        self._accept_or_refuse(hello)

    def _accept_or_refuse(self, hello: Hello) -> None:
        """Accept or refuse the hello. The peer learns nothing about the cluster before it is authenticated."""
        identity = self._network.callbacks.identity()
        try:
            self._trust.authenticate(
                hello.node_id, self._certificate(), knows_secret=self._signer is not None
            )
            protocol = common_protocol(hello)
            self._check_hello(hello, identity)
            check_release(identity, hello.identity)
        except PeerError as error:
            self._refuse(error)
            raise
        self._stop_timer()
        self._hello = hello
        accepted = HelloAccepted(
            protocol=protocol,
            cluster_id=identity.cluster_id,
            node_id=identity.node_id,
            data_dir_id=identity.data_dir_id,
            address=self._network.address,
            end=identity.log_end,
            reads=identity.max_log_format,
        )
        self._send(pack(accepted))
        self._begin_serving(hello)

    def _begin_serving(self, hello: Hello) -> None:
        """Prepare for the frames that follow the handshake, which depend on the connection's purpose."""
        if hello.purpose == PEER:
            self._reader.limit = MAX_FRAME_BYTES
            self.peer = hello.node_id
            self._frame_handler = self._on_frame
            self._network.on_identified(self, hello)
        elif hello.purpose == SHARD:
            self._hand_over(hello)
        else:
            self._reader.limit = MAX_REQUEST_BYTES
            self._frame_handler = self._on_request
            self._timer = self._loop.call_later(RESPONSE_S, self.abort)

    def _hand_over(self, hello: Hello) -> None:
        """Hand the connection over to the shard protocol."""
        assert self._network.shards is not None
        assert self._transport is not None
        transport, self._transport = self._transport, None
        self._frame_handler = _ignore_frame
        self._network.on_closed(self)
        protocol = self._network.shards.serve()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        self._network.shards.watch(transport, hello.node_id, self._shard_credentials)

    def _refuse(self, error: PeerError) -> None:
        """Tell the peer why it is refused, and disconnect. A ``NodeRejectedError`` makes the peer shut down."""
        self._send(pack(HelloRefused.of(error)))
        self.close()

    def _check_hello(self, hello: Hello, identity: PeerIdentity) -> None:
        """Raise ``PeerError`` if the hello has an unknown purpose, is meant for another node, or is not admitted."""
        purposes = (PEER, ASK) if self._network.shards is None else (PEER, ASK, SHARD)
        if hello.purpose not in purposes:
            raise PeerError(f"connections for {hello.purpose!r} are not known to this node")
        if hello.to and hello.to != identity.node_id:
            if not identity.node_id:
                raise PeerError("this node is still starting")
            raise PeerError(f"this is node {identity.node_id}, not {hello.to}")
        gate = self._network.shards
        if hello.purpose == SHARD and gate is not None and (refusal := gate.refusal(hello.node_id)):
            raise PeerError(refusal)
        if hello.purpose == PEER:
            check_not_replaced(identity.cluster_id, hello.identity)
            callbacks = self._network.callbacks
            refusal = callbacks.check_membership(hello.identity) or self._network.check_running(
                hello
            )
            if refusal:
                raise PeerError(refusal)
            version_error = callbacks.check_version(hello.identity)
            if version_error:
                raise NodeRejectedError(version_error)
            rollback_error = callbacks.check_rollback(hello.identity)
            if rollback_error:
                raise RolledBackError(rollback_error)

    def _certificate(self) -> dict[str, Any]:
        assert self._transport is not None
        certificate: dict[str, Any] = self._transport.get_extra_info("peercert") or {}
        return certificate

    # --- after the handshake ------------------------------------------------------------------

    def _on_frame(self, frame: bytes) -> None:
        self._network.callbacks.on_frame(self.peer, frame)

    def _on_request(self, request: bytes) -> None:
        if self._task is not None:
            raise PeerError("a second request on one connection")
        if self._signer is not None:
            request = self._signer.open(request)
        self._task = asyncio.create_task(self._respond(request))

    async def _respond(self, request: bytes) -> None:
        assert self._hello is not None
        try:
            response = await self._network.callbacks.on_ask(self._hello.identity, request)
        except PeerError as error:
            self._network.log_refusal("", f"a request failed: {error}")
            self.abort()
        else:
            self._send(response)
            self.close()

    def _send(self, frame: bytes) -> None:
        """Write a frame, signed if the peer has authenticated with the secret."""
        self._write(frame if self._signer is None else self._signer.sign(frame))

    def _write(self, frame: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(frame_header(frame) + frame)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @property
    def address(self) -> str:
        """The ``HOST:PORT`` that the peer advertises; "" until its hello is accepted."""
        return "" if self._hello is None else self._hello.address

    @property
    def identity(self) -> PeerIdentity | None:
        """The peer's identity; None until its hello is accepted."""
        return None if self._hello is None else self._hello.identity

    @property
    def credentials(self) -> Credentials:
        return Credentials.of(self._secret, self._transport)

    def close(self) -> None:
        """Close the connection after the buffered data has been sent."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, discarding buffered data."""
        if self._transport is not None:
            self._transport.abort()


def _ignore_frame(_frame: bytes) -> None:
    """Ignore a frame that arrives after the connection was closed, or handed over to the shard protocol."""
