"""Connect the network with the node: identify this node, accept or refuse peers, and pass frames to the engine.

The handler exists before the engine does, because a new node talks to other nodes before it has a cluster. It knows
nothing about sockets or the content of frames.
"""

from collections.abc import Awaitable, Callable

from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.transport.api import (
    NodeRejectedError,
    PeerError,
    PeerIdentity,
    RolledBackError,
)

RequestHandler = Callable[[PeerIdentity, bytes], Awaitable[bytes]]


class PeerHandler:
    """Implements ``transport.api.PeerCallbacks``. Its attributes are filled in as the node starts.

    1. At first it refuses all peers and all requests.
    2. While a new node looks for its cluster, it handles requests. ``IdentitySetup`` sets ``me`` and
       ``handle_request``.
    3. Once the state is loaded, it admits members. The running node sets ``me``, ``engine`` and all the callables.
    """

    def __init__(self, max_format: int) -> None:
        self.max_format = max_format  # the highest log format that this node can read
        self.me = PeerIdentity(cluster_id="", node_id="", data_dir_id="")
        # Handles other nodes' requests to identify this node or to join (``membership/join_messages``).
        self.handle_request: RequestHandler = _refuse_request
        self.engine: Engine | None = None
        # Each check returns why the peer is refused, or "" if it is not.
        self.check_membership: Callable[[PeerIdentity], str] = _refuse_peer
        self.check_version: Callable[[PeerIdentity], str] = _accept_peer
        self.check_rollback: Callable[[PeerIdentity], str] = _accept_peer
        # Marks the data directory as unusable.
        self.mark_unusable: Callable[[RolledBackError], None] = _ignore
        self.on_peer_connected: Callable[[str], None] = _ignore  # takes the peer's id

    def identity(self) -> PeerIdentity:
        engine = self.engine
        end = None if engine is None else engine.consensus.last_position()
        return self.me._replace(log_end=end, max_log_format=self.max_format)

    def on_rejected(self, peer: str, rejection: NodeRejectedError) -> None:
        """Stop this node. If its data directory is out of date, first mark that as unusable."""
        engine = self.engine
        # This node still dials a banned peer until it knows that the ban is committed, but does not obey it.
        if engine is None or any(
            row.id == peer for row in engine.consensus.member_lists[-1].banned
        ):
            return
        if isinstance(rejection, RolledBackError):
            self.mark_unusable(rejection)
        engine.fail(str(rejection))

    def on_frame(self, peer: str, frame: bytes) -> None:
        if self.engine is not None:
            self.engine.on_frame(peer, frame)

    def on_received(self) -> None:
        if self.engine is not None:
            self.engine.on_received()

    def on_slow_frame(self, peer: str) -> None:
        if self.engine is not None:
            self.engine.consensus.on_slow_frame(peer)

    def on_up(self, peer: str) -> None:
        if self.engine is not None:
            self.engine.on_up(peer)
            self.on_peer_connected(peer)

    def on_down(self, peer: str) -> None:
        if self.engine is not None:
            self.engine.on_down(peer)

    async def on_ask(self, peer: PeerIdentity, request: bytes) -> bytes:
        return await self.handle_request(peer, request)


def _accept_peer(_peer: PeerIdentity) -> str:
    return ""


def _ignore(_argument: object) -> None:
    """Do nothing: the placeholder until the node sets the real callback."""


def _refuse_peer(_peer: PeerIdentity) -> str:
    return "this node is not a member of a cluster yet"


async def _refuse_request(_peer: PeerIdentity, _question: bytes) -> bytes:
    raise PeerError("this node does not accept requests yet")
