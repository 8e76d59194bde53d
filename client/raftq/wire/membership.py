"""Documents for cluster membership and membership changes."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType, field

from raftq.wire.documents import Document, Reply, TopLevelReply
from raftq.wire.open_sets import Open
from raftq.wire.sizes import DEFAULT_VALUE_BYTES, body_limit

MemberId = Annotated[str, Meta(min_length=1, max_length=64)]
PeerAddress = Annotated[str, Meta(min_length=3, max_length=320)]


class ClusterRequest(Document):
    """Ask for the members of the cluster."""


class Member(Reply):
    """One node as the responding node sees it. ``lag`` is in log entries.

    ``peer``, ``http`` and ``text`` are its addresses for other nodes, for HTTP and for the text protocol.

    A ``lost`` node has not been heard from for five seconds. ``is_voter`` is false for a learner, even a lost one.

    A node whose ``clock`` is ``off`` cannot be the leader; ``split`` means that no majority of the voters agrees on the
    time. ``clock_offset_ms`` is the offset from the median of the voters' clocks, or null if unknown.

    ``verified`` is the log index up to which the node's state is known to equal that of the answering node, or 0 if
    unknown. In its own row, the answering node is compared with another node. ``up_ms`` is the node's uptime, or null
    if unknown. With ``is_full``, its disk is nearly full, so it cannot lead. With ``disk_stalled``, its disk does not
    finish writes, so it acknowledges no change. ``outage`` says why a Raft node cannot serve, if that has lasted 3 s.

    ``unreachable`` and ``warnings`` are from the node's last report: the nodes that are lost to it, and
    its own problems. So are ``memory_bytes``, the memory that its tasks take, and ``value_file_bytes``,
    the disk space of the values that it has moved out of memory. Both are null if unknown.
    """

    id: str
    role: Open[Literal["leader", "follower", "candidate", "learner", "lost"]]
    peer: str
    http: str
    text: str
    applied: int
    lag: int
    last_contact_ms: int
    version: str
    clock: Open[Literal["ok", "off", "split", "unknown"]] = "unknown"
    clock_offset_ms: int | None = None
    verified: int = 0
    up_ms: int | None = None
    is_full: bool = False
    disk_stalled: bool = False
    unreachable: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    memory_bytes: int | None = None
    value_file_bytes: int | None = None
    outage: str = ""
    is_voter: bool = True


class ClusterReply(Reply):
    """The cluster: ``leader`` is empty while none is known.

    With ``is_crowded``, the responding node uses over half of its connections, so do not prefer it to another node.
    """

    cluster_id: str
    node: str
    backend: str
    durability: str  # "fdatasync" or "memory"
    term: int
    leader: str
    index: int
    members: list[Member]
    banned: list[str] = field(default_factory=list)  # nodes that must not join
    shard: str | UnsetType = UNSET  # the shard of these nodes, if there are several shards
    shards: dict[str, str] | UnsetType = UNSET  # each shard's prefixes, as text for people
    log_format: int = 1  # raised by ``UpgradeClusterRequest``
    # Problems of the responding node that an operator should fix soon.
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  # less urgent than warnings
    is_crowded: bool = False
    # The responding node's limits for one value and one request.
    max_value_bytes: int = DEFAULT_VALUE_BYTES
    max_body_bytes: int = body_limit(DEFAULT_VALUE_BYTES)


class AddMemberRequest(Document):
    """Add the node at ``peer`` to the cluster. It must be new and started with ``--join wait``.

    A node that was started with ``--join ADDRESS`` joins automatically. One that was started with ``--join wait`` waits
    for this request. The node receives the log and the state, and becomes a voter when it has caught up. With ``voter``
    false, it stays a learner until you promote it.
    """

    peer: PeerAddress  # HOST:PORT
    voter: bool = True


class RemoveMemberRequest(Document):
    """Remove a member, whether it runs or not. If it is the leader, it transfers leadership first."""

    id: MemberId


class BanMemberRequest(Document):
    """Remove a node, and refuse every node of this name from now on, whatever key or certificate it has.

    The node need not be a member. With ``undo``, nodes of this name can join again.
    """

    id: MemberId
    undo: bool = False


class PromoteMemberRequest(Document):
    """Promote a learner to voter. It must have caught up."""

    id: MemberId


class ReplaceMemberRequest(Document):
    """Replace a member. The new node joins, catches up and becomes a voter; then the old member is removed.

    ``by`` is the id of another member, or the peer address (``HOST:PORT``) of a node that waits to join. If this takes
    longer than 7 seconds, the response is ``unavailable``. Send the same request again, and the node continues. A
    learner is replaced by a learner.
    """

    id: MemberId
    by: Annotated[str, Meta(min_length=1, max_length=320)]


class TransferRequest(Document):
    """Transfer the leadership to a voter. If ``to`` is empty, the node chooses the voter whose log is longest."""

    to: Annotated[str, Meta(max_length=64)] = ""


class UpgradeClusterRequest(Document):
    """Enable the new features of this version of raftq. You cannot downgrade afterwards.

    All nodes must run the new version. Until this request, they behave like the old version. A new cluster starts with
    all features enabled.
    """


class MovePrefixRequest(Document):
    """Move the queues and namespaces whose names begin with the segment ``prefix`` to ``shard``.

    The response comes at once, and the nodes finish the move by themselves. ``start`` does nothing if the move is in
    progress or done. ``status`` only reports it. ``cancel`` keeps the prefix where it is, unless it is handed over.
    A move that would separate a topic from a subscriber needs ``force``; their messages wait until both have moved.
    """

    prefix: Annotated[str, Meta(max_length=256, pattern=r"^[^/*\x00-\x20\x7f]+\Z")]
    shard: Annotated[str, Meta(min_length=1, max_length=256)]
    action: Literal["start", "status", "cancel"] = "start"
    force: bool = False


class MovePrefixReply(TopLevelReply, kw_only=True):
    """Where a prefix is. Its clients wait while it is ``copying`` or ``handing_over``.

    ``tasks`` counts the tasks that the target has received. If the last move was cancelled, ``failure`` says why.
    """

    owner: str
    state: Open[Literal["copying", "handing_over", "cleaning_up", "settled"]]
    tasks: int
    failure: str


ClusterChange = (
    AddMemberRequest
    | RemoveMemberRequest
    | BanMemberRequest
    | PromoteMemberRequest
    | ReplaceMemberRequest
    | TransferRequest
    | UpgradeClusterRequest
)
"""The membership changes. They need no idempotency key, because they are idempotent.

The exception is a ``TransferRequest`` without ``to``: if it is retried, the leadership moves once more.
"""
