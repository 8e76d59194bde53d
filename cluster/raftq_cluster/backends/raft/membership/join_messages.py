"""The messages between a node without a cluster and a member, and their encoding.

Each message is a MessagePack map with a version and a kind. Unknown fields are ignored, so that a later version can add
some. The handshake identifies the sender (``transport.api.PeerIdentity``). Members use ``engine.rpc`` among themselves.

    Request           Meaning                        Possible replies
    ---------------   ----------------------------   -------------------------------------------------------
    IdentifyRequest   Which node are you?            UnformedNode, FormedNode
    JoinRequest       Make me a member.              JoinAccepted, RedirectToLeader, RetryLater, JoinRefused
    LearnerRequest    Make me a learner.             the same
    AdmitNotice       You have been made a member.   AdmitAccepted, JoinRefused
"""

from typing import Final, TypeAlias, TypeVar

import msgspec

from raftq_cluster.backends.raft.log_entries import Members, decode_members
from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.config import StartError
from raftq_cluster.core.rules import FIRST

VERSION: Final = 1


class _Message(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind"):
    v: int = VERSION


class IdentifyRequest(_Message, frozen=True, tag="who"):
    """Asks a node for its identity. Members reply with ``FormedNode``, new nodes with ``UnformedNode``."""


class JoinRequest(_Message, frozen=True, tag="enter"):
    """A new node's request to become a member. It can be sent to any member, and can safely be repeated."""

    peer: str  # HOST:PORT at which the members can reach the sender


class LearnerRequest(JoinRequest, frozen=True, tag="learn"):
    """A request to join without a vote. It is not a field, because a leader that did not know it would ignore it."""


class AdmitNotice(_Message, frozen=True, tag="admit"):
    """Tells a waiting node that it is now a member.

    When an operator asks a member to add a node, that member sends this notice.
    """

    cluster_id: str
    members: bytes  # the member list, encoded
    index: int  # the log index of ``members``


Request: TypeAlias = IdentifyRequest | JoinRequest | LearnerRequest | AdmitNotice


class UnformedNode(_Message, frozen=True, tag="new"):
    """The reply to ``IdentifyRequest`` from a node that has no cluster yet.

    ``initial`` is the node's ``--initial-cluster``. It is empty if the node was started with ``--join``.
    """

    node_id: str
    data_dir_id: str
    initial: dict[str, str]
    reads: int = FIRST  # the highest log format that the sender can read


class FormedNode(_Message, frozen=True, tag="formed"):
    """The reply of a cluster member to ``IdentifyRequest``, with its current and initial member lists."""

    cluster_id: str
    node_id: str
    data_dir_id: str
    members: bytes  # the current member list, encoded
    index: int  # the log index of ``members``
    is_committed: bool  # whether the responding node knows that ``members`` is committed
    first_members: bytes  # the member list with which the responding node started, encoded
    first_index: int  # the log index of ``first_members``


class JoinAccepted(_Message, frozen=True, tag="entered"):
    """Tells a joining node that it is now a member. ``index`` is the log index of the list ``members``."""

    cluster_id: str
    members: bytes
    index: int


class RedirectToLeader(_Message, frozen=True, tag="elsewhere"):
    """Tells a joining node to send its request to the leader, whose address is ``leader``."""

    leader: str


class RetryLater(_Message, frozen=True, tag="later"):
    """Tells a node that it cannot join at the moment, and should ask again."""

    why: str


class JoinRefused(_Message, frozen=True, tag="no"):
    """The reply that refuses a ``JoinRequest`` or an ``AdmitNotice``."""

    why: str


class AdmitAccepted(_Message, frozen=True, tag="welcome"):
    """The reply to ``AdmitNotice`` with which a node accepts its membership."""


Response: TypeAlias = (
    UnformedNode
    | FormedNode
    | JoinAccepted
    | RedirectToLeader
    | RetryLater
    | JoinRefused
    | AdmitAccepted
)

_M = TypeVar("_M", bound=_Message)
_encode: Final = msgspec.msgpack.Encoder().encode
_request_decoder: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)
_response_decoder: Final[msgspec.msgpack.Decoder[Response]] = msgspec.msgpack.Decoder(Response)


def encode(message: Request | Response) -> bytes:
    """Encode a request or a response."""
    return _encode(message)


def decode_request(data: bytes) -> Request:
    """Decode a request.

    Raises:
        PeerError: the bytes are not a valid request.
    """
    return _decode(_request_decoder, data)


def decode_response(data: bytes) -> Response:
    """Decode a response.

    Raises:
        PeerError: the bytes are not a valid response.
    """
    return _decode(_response_decoder, data)


def decode_member_list(data: bytes) -> Members:
    """Decode the member list in a response or a notice. Raises ``StartError`` if it is malformed."""
    try:
        return decode_members(data)
    except CodecError as error:
        raise StartError(f"a node of the cluster responded with {error}") from error


def _decode(decoder: msgspec.msgpack.Decoder[_M], data: bytes) -> _M:
    try:
        message = decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise PeerError(f"a message of another node cannot be read: {error}") from None
    if message.v != VERSION:
        raise PeerError(f"messages of version {message.v} are not known to this node")
    return message
