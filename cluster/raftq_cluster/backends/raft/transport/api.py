"""The interface between the Raft backend and the network that connects the members.

The network carries frames, byte strings that it does not read. Two members have two connections: each node connects
to every other member, and sends only on its own connections. ``network`` implements this for real nodes; tests use an
in-memory network.

A member's connection begins with a handshake, in which both nodes send a ``PeerIdentity``. The accepting node then
checks the other one in four steps. For the last three it asks its ``PeerCallbacks``:

1. ``Trust.authenticate``: does the peer have a valid certificate or the cluster secret?
2. ``check_membership``: is the peer a member of this cluster?
3. ``check_version``: can the peer read this cluster's log format?
4. ``check_rollback``: was the peer rolled back, that is, started on an older copy of its data directory?

A peer that fails step 1 or 2 may try again. A peer that fails step 3 or 4 is rejected, and must shut down. So is an
authenticated node of a cluster that this one has replaced (``fence``).
"""

from collections.abc import Mapping
from typing import Final, NamedTuple, Protocol

# Size limit of a frame. It fits a log entry with one operation of the largest size, plus the message around it.
MAX_FRAME_BYTES: Final = 72 << 20
# A large frame delays the heartbeats that are queued behind it. So while such a frame is arriving,
# ``PeerCallbacks.on_slow_frame`` is called at this interval to show that the peer is alive.
SLOW_FRAME_S: Final = 0.1


class PeerIdentity(NamedTuple):
    """The identity that a node sends in the handshake. With TLS, ``node_id`` is checked against its certificate."""

    cluster_id: str  # "" while the node is still forming or joining a cluster
    node_id: str
    data_dir_id: str  # 16 hexadecimal digits
    # The node's term and last log index; None if it did not send them. Peers use them to detect that its data directory
    # was restored from an old copy.
    log_end: tuple[int, int] | None = None
    max_log_format: int = 1  # the highest log format that the node can read


class PeerRequestError(Exception):
    """The other node could not be reached, or did not respond in time. The message is one sentence."""


class PeerError(Exception):
    """A peer has sent an invalid frame, so its connection must be closed. The message says why."""


class RefusedError(PeerError):
    """The other node is running, but does not accept this node's connection. The message is its reason."""


class NodeRejectedError(PeerError):
    """This node must shut down because a peer has rejected it, for example as too old to read the cluster's log."""


class RolledBackError(NodeRejectedError):
    """A peer has found that this node's data directory is an old copy, which must never be used again."""


class ClusterReplacedError(RolledBackError):
    """A forced recovery has replaced this node's cluster, so its data directory is out of date (see ``fence``)."""


class PeerCallbacks(Protocol):
    """The callbacks through which the network notifies and queries its owner. They run on the event loop's thread."""

    def identity(self) -> PeerIdentity:
        """Return this node's current identity."""
        ...

    def check_membership(self, peer: PeerIdentity) -> str:
        """Return why ``peer`` may not connect as a member, or "" if it may."""
        ...

    def check_version(self, peer: PeerIdentity) -> str:
        """Return an error message if the peer's raftq version is too old to read this cluster's log, otherwise ""."""
        ...

    def check_rollback(self, peer: PeerIdentity) -> str:
        """Return the evidence that a member runs on an old copy of its data directory; "" if there is none."""
        ...

    def on_rejected(self, peer: str, rejection: NodeRejectedError) -> None:
        """Shut down, because the member ``peer`` has rejected this node. The class of ``rejection`` says why."""
        ...

    def on_frame(self, peer: str, frame: bytes) -> None:
        """Handle a frame from a member.

        The frames of a connection arrive in order and without gaps. Once a newer connection from the member is
        accepted, no more frames of an older one are delivered.

        Raises:
            PeerError: the frame is rejected. The network then closes the connection.
        """
        ...

    def on_received(self) -> None:
        """Called after all frames from one socket read have been passed to ``on_frame``."""
        ...

    def on_slow_frame(self, peer: str) -> None:
        """Called every ``SLOW_FRAME_S`` while the bytes of one frame from a member keep arriving."""
        ...

    def on_up(self, peer: str) -> None:
        """Called when a new connection to this member is ready. Frames sent on an older one may have been lost."""
        ...

    def on_down(self, peer: str) -> None:
        """Called when a connection from or to this member is lost. May be called twice, once for each direction."""
        ...

    async def on_ask(self, peer: PeerIdentity, request: bytes) -> bytes:
        """Handle a request from a node that need not be a member; see ``Network.ask``.

        Raises:
            PeerError: the request is rejected. The network then closes the connection.
        """
        ...


class Network(Protocol):
    """Connections to the other members."""

    async def start(self, callbacks: PeerCallbacks) -> None:
        """Start listening for other nodes.

        Raises:
            StartError: the address cannot be listened on, or a certificate cannot be used.
        """
        ...

    async def stop(self) -> None:
        """Close everything. Idempotent."""
        ...

    @property
    def address(self) -> str:
        """The ``HOST:PORT`` that this node advertises to other nodes."""
        ...

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Keep a connection to each of these members (id -> ``HOST:PORT``), and close those to other nodes.

        A connection from any other node is closed too, if ``PeerCallbacks.check_membership`` now refuses that node.
        Failed attempts to connect are retried.
        """
        ...

    async def wait_until_tried(self) -> None:
        """Wait until the first attempt to connect to each member has succeeded, failed or timed out."""
        ...

    def is_banned(self, node_id: str) -> bool:
        """Return whether any shard has reported that the node ``node_id`` is banned from joining.

        Always False if the cluster is not sharded.
        """
        ...

    def is_up(self, peer: str) -> bool:
        """Return whether the connection to this member is ready for ``send``."""
        ...

    def refusal_by(self, peer: str) -> str:
        """Return why the node at a member's address has refused the last attempt to connect; "" if it has not."""
        ...

    def send(self, peer: str, frame: bytes) -> bool:
        """Buffer a frame for a member until ``flush``. Return False if the connection is down or its buffer is full.

        Never raises and never blocks. A buffered frame can still be lost if the connection breaks.
        """
        ...

    def flush(self) -> None:
        """Write the buffered frames, with one write per connection."""
        ...

    async def ask(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        """Send one request to the node at ``HOST:PORT`` on a separate connection, and return the response.

        Neither node needs to be a member of a cluster.

        Raises:
            PeerRequestError: the node is unreachable or untrusted, or it refused or did not respond.
        """
        ...
