"""The messages that members send each other, and their encoding.

A message is the MessagePack array ``[tag, field, ...]``; the tag is a number for its kind. ``decode`` checks the tag
and the number and type of the fields; the receiver must check the values. Nothing is ever pickled.
``tests/vectors/raft_messages.json`` has recorded bytes.

    leader                         follower
      AppendEntries ------------->           log entries, or none as a heartbeat
              <-------------------  AppendAck         the follower's log matches, on disk
              <-------------------  AppendReject      the previous entry is not in the follower's log
              <-------------------  HeartbeatAck      the follower still follows this leader (for ReadIndex)
              <-------------------  HigherTerm        there is a later term
      SnapshotChunk ------------->           a part of a snapshot
              <-------------------  SnapshotAck
    candidate                      voter
      PreVoteRequest ------------>           would you vote for me?
              <-------------------  PreVoteReply
      VoteRequest --------------->
              <-------------------  VoteReply
    any node                       leader
      ForwardProposals ---------->           operations for the log
              <-------------------  ProposalsRejected
      ClaimWaits ---------------->           this claim waits for a task
      ReadIndexRequest ---------->           up to which index must I apply before I can serve a read?
              <-------------------  ReadIndexReply
    leader                         new leader
      TimeoutNow ---------------->           campaign at once
    any node                       any node
      StatusUpdate -------------->           once a second
      AppliedHash --------------->           the hash of the entries that I have applied
      AppliedHashRequest -------->           what was your hash at this entry?
      StateDigest --------------->           the digest of my whole state as of an entry
      StateDigestRequest -------->           what was your digest at this entry?
      RpcRequest ---------------->           an operator's command
              <-------------------  RpcReply
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from raftq_cluster.backends.raft.transport.api import PeerError

MAX_NUMBER: Final = 2**64 - 1
LogRow: TypeAlias = tuple[int, bytes]  # (term, command)
ProposalRow: TypeAlias = tuple[int, bytes]  # (proposal number, encoded operations)


class AppendEntries(NamedTuple):
    """Log entries after ``(prev_index, prev_term)``; none in a heartbeat. Source: Raft, figure 2."""

    term: int
    # Increases whenever the leader restarts replication to this peer. Replies echo it, so that the leader can recognize
    # outdated replies.
    epoch: int
    round: int  # the leader's latest ReadIndex round; echoed in replies
    commit: int
    prev_index: int
    prev_term: int
    wants_ack: bool  # false if the message is sent only to announce ``commit`` or ``round``
    rows: tuple[LogRow, ...]


class AppendAck(NamedTuple):
    """The follower's log equals the leader's up to ``match``, and is on disk."""

    term: int
    epoch: int
    round: int
    match: int


class AppendReject(NamedTuple):
    """Rejects an ``AppendEntries``, because the follower lacks the entry ``(prev_index, prev_term)``.

    The leader should resend from log index ``next``.
    """

    term: int
    epoch: int
    round: int
    next: int


class HeartbeatAck(NamedTuple):
    """Confirms that the follower still follows this leader. Sent without waiting for the disk.

    ``round`` echoes ``AppendEntries.round``, so that the leader can confirm reads (ReadIndex). 0 confirms no reads.
    """

    term: int
    round: int


class HigherTerm(NamedTuple):
    """The reply to a message from an older term. ``term`` is the current term of the node that replies."""

    term: int


class PreVoteRequest(NamedTuple):
    """Would you vote for me in ``term``? Changes no term and no vote. Source: Raft thesis 9.6."""

    term: int
    last_index: int
    last_term: int


class PreVoteReply(NamedTuple):
    """The reply to a pre-vote. ``term`` is the voter's own."""

    asked_term: int
    term: int
    is_granted: bool


class VoteRequest(NamedTuple):
    """Asks a voter to vote for the sender in ``term``.

    ``is_forced`` means that the current leader has asked the sender to take over. The voter may then grant its vote
    even though the leader is still alive.
    """

    term: int
    last_index: int
    last_term: int
    is_forced: bool


class VoteReply(NamedTuple):
    """The sender votes for the candidate in ``term``. There is no message for a refused vote."""

    term: int


class TimeoutNow(NamedTuple):
    """Tells a follower to start an election at once, to take over the leadership. Source: Raft thesis 3.10."""

    term: int


class ForwardProposals(NamedTuple):
    """Proposals of one process for the leader of ``term``, in order.

    The proposal numbers increase. The leader ignores a number that it has already received.
    """

    term: int
    process: int  # the random id of the process whose clients made the proposals
    rows: tuple[ProposalRow, ...]


class ClaimWaits(NamedTuple):
    """Tells the leader that a claim on the sending node has begun or stopped waiting for a task.

    ``process`` and ``number`` identify the claim. See ``proposals/claim_sharing``.
    """

    term: int
    process: int
    number: int
    data: bytes  # the encoded claim; empty if it has stopped waiting


class ProposalsRejected(NamedTuple):
    """The leader of ``term`` will never log these proposals. ``code`` is one of ``raftq.wire.codes``."""

    term: int
    # The random id of the process that forwarded the proposals.
    process: int
    numbers: tuple[int, ...]
    code: str
    detail: str


class ReadIndexRequest(NamedTuple):
    """Asks the leader to confirm that it still leads, and to reply with its commit index."""

    number: int


class ReadIndexReply(NamedTuple):
    """Answers the ``ReadIndexRequest`` with the same ``number``.

    The node that asked may serve its waiting reads once it has applied the log up to ``read_index``.
    """

    number: int
    read_index: int


class SnapshotChunk(NamedTuple):
    """Bytes of a snapshot file from ``offset``. ``size`` is the size of the whole file."""

    term: int
    snapshot_index: int
    snapshot_term: int
    size: int
    offset: int
    data: bytes


class SnapshotAck(NamedTuple):
    """The follower has all bytes before ``offset``. Continue from there."""

    term: int
    snapshot_index: int
    snapshot_term: int
    offset: int


class StatusUpdate(NamedTuple):
    """A member's status report; see ``member_status``."""

    fields: dict[str, Any]


class RpcRequest(NamedTuple):
    """A request to one member. Its ``RpcReply`` has the same number."""

    number: int
    name: str
    body: bytes


class RpcReply(NamedTuple):
    """The reply to a request. If it failed, ``body`` is the error's text."""

    number: int
    code: str  # "" on success, otherwise an error code of ``raftq.wire.codes``
    body: bytes


class AppliedHash(NamedTuple):
    """The sender's running hash of all entries that it has applied up to log index ``entry``."""

    entry: int  # a log index, here and in the next three messages
    chain: int  # the hash


class AppliedHashRequest(NamedTuple):
    """Asks a peer to send its ``AppliedHash`` for log index ``entry``, once it has applied that entry."""

    entry: int


class StateDigest(NamedTuple):
    """The digest of the sender's whole state as of log index ``entry``.

    If the sender cannot provide a digest, ``digest`` is "" or "damaged".
    """

    entry: int
    digest: str


class StateDigestRequest(NamedTuple):
    """Asks a peer for its ``StateDigest`` at log index ``entry``. A peer that is still computing it stays silent."""

    entry: int


Message: TypeAlias = (
    AppendEntries | AppendAck | AppendReject | HeartbeatAck | HigherTerm
    | PreVoteRequest | PreVoteReply | VoteRequest | VoteReply | TimeoutNow
    | ForwardProposals | ProposalsRejected | ReadIndexRequest | ReadIndexReply | SnapshotChunk | SnapshotAck
    | StatusUpdate | RpcRequest | RpcReply | AppliedHash | AppliedHashRequest
    | StateDigest | StateDigestRequest | ClaimWaits
)  # fmt: skip


def _is_number(value: object) -> bool:
    return type(value) is int and 0 <= value <= MAX_NUMBER


def _is_rows(value: object) -> bool:
    """Return whether the value is a tuple of ``(number, bytes)`` pairs, none of them with empty bytes."""
    if type(value) is not tuple:
        return False
    for row in value:
        if type(row) is not tuple or len(row) != 2:
            return False
        number, data = row
        if not (_is_number(number) and type(data) is bytes and data):
            return False
    return True


def _is_numbers(value: object) -> bool:
    return type(value) is tuple and all(map(_is_number, value))


def _is_map(value: object) -> bool:
    return type(value) is dict and all(type(name) is str for name in value)


def _has_type(kind: type) -> Callable[[object], bool]:
    return lambda value: type(value) is kind


_Check: TypeAlias = Callable[[object], bool]
# A short alias, so that each row of ``_KINDS`` fits on one line.
_N: Final = _is_number
# Maps each tag to a message class and to one check for each field of that class. A class must declare its integer
# fields first, because ``decode`` relies on that order.
_KINDS: Final[dict[int, tuple[type[Any], tuple[_Check, ...]]]] = {
    1: (AppendEntries, (_N, _N, _N, _N, _N, _N, _has_type(bool), _is_rows)),
    2: (AppendAck, (_N, _N, _N, _N)),
    3: (AppendReject, (_N, _N, _N, _N)),
    4: (HeartbeatAck, (_N, _N)),
    5: (HigherTerm, (_N,)),
    6: (PreVoteRequest, (_N, _N, _N)),
    7: (PreVoteReply, (_N, _N, _has_type(bool))),
    8: (VoteRequest, (_N, _N, _N, _has_type(bool))),
    9: (VoteReply, (_N,)),
    10: (TimeoutNow, (_N,)),
    11: (ForwardProposals, (_N, _N, _is_rows)),
    12: (ProposalsRejected, (_N, _N, _is_numbers, _has_type(str), _has_type(str))),
    13: (ReadIndexRequest, (_N,)),
    14: (ReadIndexReply, (_N, _N)),
    15: (SnapshotChunk, (_N, _N, _N, _N, _N, _has_type(bytes))),
    16: (SnapshotAck, (_N, _N, _N, _N)),
    17: (StatusUpdate, (_is_map,)),
    18: (RpcRequest, (_N, _has_type(str), _has_type(bytes))),
    19: (RpcReply, (_N, _has_type(str), _has_type(bytes))),
    20: (AppliedHash, (_N, _N)),
    21: (AppliedHashRequest, (_N,)),
    22: (StateDigest, (_N, _has_type(str))),
    23: (StateDigestRequest, (_N,)),
    24: (ClaimWaits, (_N, _N, _N, _has_type(bytes))),
}


def _shape_of(kind: type[Any], checks: tuple[_Check, ...]) -> tuple[type[Any], int, list[_Check]]:
    """Return the message class, the count of its leading integer fields, and the other fields' checks."""
    number_count = checks.count(_N)
    other_checks = list(checks[number_count:])
    return kind, number_count, other_checks


_SHAPES: Final = {tag: _shape_of(kind, checks) for tag, (kind, checks) in _KINDS.items()}
_TAG_OF: Final = {kind: tag for tag, (kind, _checks) in _KINDS.items()}
_pack = msgpack.Packer(use_bin_type=True).pack


def encode(message: Message) -> bytes:
    """Encode a message as a frame."""
    packed: bytes = _pack((_TAG_OF[type(message)], *message))
    return packed


def decode(frame: bytes) -> Message:
    """Decode a frame.

    Raises:
        PeerError: the frame is not a valid message.
    """
    try:
        fields = msgpack.unpackb(frame, use_list=False, raw=False, strict_map_key=True)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise PeerError(f"a frame is not MessagePack: {error}") from None
    if type(fields) is not tuple or not fields or type(fields[0]) is not int:
        raise PeerError("a frame has no kind")
    shape = _SHAPES.get(fields[0])
    if shape is None:
        raise PeerError(f"frames of kind {fields[0]} are not known to this version")
    kind, number_count, checks = shape
    fields = fields[1:]
    if len(fields) != number_count + len(checks):
        raise PeerError(f"a frame of kind {kind.__name__} has {len(fields)} fields")
    for number in fields[:number_count]:  # inlined for speed: thousands of frames arrive per second
        # No upper bound is checked, because MessagePack cannot encode an integer above MAX_NUMBER.
        if type(number) is not int or number < 0:
            raise PeerError(f"a frame of kind {kind.__name__} is malformed")
    for check, field in zip(checks, fields[number_count:], strict=True):
        if not check(field):
            raise PeerError(f"a frame of kind {kind.__name__} is malformed")
    message: Message = kind._make(fields)
    return message
