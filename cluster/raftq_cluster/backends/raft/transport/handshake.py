"""Define the handshake, the first frames on a connection between two nodes. Pure.

The connecting node sends a ``Hello`` with its protocol versions, its purpose, its identity and the node that it wants
to reach. The accepting node answers with ``HelloAccepted``, which has the chosen version and its own identity, or with
``HelloRefused``, which has a reason.

The frames are MessagePack maps. Unknown fields are ignored, so that a later version can add some. If the hello has a
nonce, the accepting node first sends a ``HelloChallenge``, and both authenticate with the cluster secret (see
``authentication``).
"""

from typing import Final, Self, TypeAlias

import msgspec

from raftq_cluster.backends.api import skipped_release
from raftq_cluster.backends.raft.transport.api import (
    ClusterReplacedError,
    NodeRejectedError,
    PeerError,
    PeerIdentity,
    RefusedError,
    RolledBackError,
)
from raftq_cluster.core.rules import oldest_peer_format

MIN_PROTOCOL: Final = 2
MAX_PROTOCOL: Final = 2
# The values of ``Hello.purpose``. On a ``PEER`` connection, a member sends its Raft frames.
PEER: Final = "peer"
# An ``ASK`` connection carries one request and one response; see ``Network.ask``.
ASK: Final = "ask"
# On a ``SHARD`` connection, a node of another shard forwards client requests.
SHARD: Final = "shard"
# A peer's reason for a refusal is truncated to this many characters.
_MAX_REASON_CHARACTERS: Final = 500


class Hello(msgspec.Struct, frozen=True, kw_only=True, tag="raftq hello"):
    """The first frame of the node that connects."""

    min_protocol: int
    max_protocol: int
    purpose: str
    cluster_id: str
    node_id: str
    data_dir_id: str
    address: str = ""  # HOST:PORT that the sender advertises
    to: str = ""  # id of the node that the sender wants to reach; "" for any node
    end: tuple[int, int] | None = None  # term and last index of the sender's log
    reads: int = 1  # the highest log format that the sender can read
    # Random bytes for the authentication with the cluster secret. Empty if the sender has no secret.
    nonce: bytes = b""

    @property
    def identity(self) -> PeerIdentity:
        return PeerIdentity(self.cluster_id, self.node_id, self.data_dir_id, self.end, self.reads)


class HelloChallenge(msgspec.Struct, frozen=True, kw_only=True, tag="raftq challenge"):
    """The accepting node asks the connecting node to authenticate with the secret."""

    nonce: bytes


class HelloAccepted(msgspec.Struct, frozen=True, kw_only=True, tag="raftq welcome"):
    """The other node accepts the connection and introduces itself."""

    protocol: int
    cluster_id: str
    node_id: str
    data_dir_id: str
    address: str = ""  # HOST:PORT that the sender advertises
    end: tuple[int, int] | None = None  # term and last index of the sender's log
    reads: int = 1  # the highest log format that the sender can read

    @property
    def identity(self) -> PeerIdentity:
        return PeerIdentity(self.cluster_id, self.node_id, self.data_dir_id, self.end, self.reads)


class HelloRefused(msgspec.Struct, frozen=True, kw_only=True, tag="raftq refusal"):
    """The other node refuses the connection."""

    why: str
    is_final: bool = False  # whether the refusal is permanent, so the connecting node must stop
    # Whether the connecting node is refused because its data directory is an old copy.
    is_rolled_back: bool = False
    is_replaced: bool = (
        False  # whether the directory is out of date because its cluster was replaced
    )

    @classmethod
    def of(cls, error: PeerError) -> Self:
        """Return the refusal from which ``read_hello_reply`` raises an error of this kind."""
        return cls(
            why=str(error),
            is_final=isinstance(error, NodeRejectedError),
            is_rolled_back=isinstance(error, RolledBackError),
            is_replaced=isinstance(error, ClusterReplacedError),
        )


_Answer: TypeAlias = HelloAccepted | HelloRefused
_DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_hello_decoder: Final = msgspec.msgpack.Decoder(Hello)
_challenge_decoder: Final = msgspec.msgpack.Decoder(HelloChallenge)
_response_decoder: Final[msgspec.msgpack.Decoder[_Answer]] = msgspec.msgpack.Decoder(_Answer)
_pack: Final = msgspec.msgpack.Encoder().encode


def pack(message: Hello | HelloChallenge | HelloAccepted | HelloRefused) -> bytes:
    """Encode a handshake message."""
    return _pack(message)


def read_hello(frame: bytes) -> Hello:
    """Decode the first frame of the connecting node.

    Raises:
        PeerError: the frame is not a hello.
    """
    try:
        return _hello_decoder.decode(frame)
    except _DECODE_ERRORS:
        raise PeerError("the first frame is not a hello from a node") from None


def is_challenge(frame: bytes) -> bool:
    """Return whether the frame is a ``HelloChallenge``."""
    try:
        _challenge_decoder.decode(frame)
    except _DECODE_ERRORS:
        return False
    return True


def read_hello_reply(frame: bytes) -> HelloAccepted:
    """Decode the accepting node's reply to a hello.

    Raises:
        PeerError: the frame is not a valid response.
        RefusedError: the other node refuses the connection.
        NodeRejectedError: the other node refuses, and this node must stop.
        RolledBackError: the other node refuses, and this node must never restart on its data directory.
    """
    try:
        response = _response_decoder.decode(frame)
    except _DECODE_ERRORS:
        raise PeerError("the other side is not a raftq node") from None
    if isinstance(response, HelloAccepted):
        return response
    reason = response.why[:_MAX_REASON_CHARACTERS]
    if not response.is_final:
        raise RefusedError(reason)
    if response.is_replaced:
        raise ClusterReplacedError(reason)
    raise RolledBackError(reason) if response.is_rolled_back else NodeRejectedError(reason)


def common_protocol(hello: Hello) -> int:
    """Return the highest protocol version that both nodes support.

    Raises:
        PeerError: they have no version in common.
    """
    highest = min(hello.max_protocol, MAX_PROTOCOL)
    if highest < max(hello.min_protocol, MIN_PROTOCOL):
        raise PeerError(
            f"node {hello.node_id} speaks versions {hello.min_protocol} to {hello.max_protocol}"
            f" of the peer protocol, this node {MIN_PROTOCOL} to {MAX_PROTOCOL}"
        )
    return highest


def check_release(own: PeerIdentity, peer: PeerIdentity) -> None:
    """Raise ``RefusedError`` if the peer is older than the previous release.

    The refusal is not final. Otherwise one node that has skipped a release would shut down all the others.
    """
    if peer.max_log_format < oldest_peer_format(own.max_log_format):
        raise RefusedError(skipped_release(peer.node_id))
