"""Real ``PeerNetwork`` instances on loopback, each with a fake owner that records its callbacks.

node = await Node("n1").start()
"""

import asyncio
import random
from typing import Any, Self

from raftq_cluster.backends.raft.transport.api import (
    NodeRejectedError,
    PeerError,
    PeerIdentity,
    RolledBackError,
)
from raftq_cluster.backends.raft.transport.network import PeerNetwork
from raftq_cluster.backends.raft.transport.tls import PeerTls
from raftq_cluster.backends.raft.transport.trust import Secret, Trust

SECRET = b"the secret of these nodes"


class TrustAll(Trust):
    """Accepts every peer without authentication."""

    def authenticate(self, *_: Any, **__: Any) -> None:
        pass


class Owner:
    """A fake node that records the callbacks of its ``PeerNetwork``. Tests set its responses."""

    def __init__(self, node_id: str, cluster_id: str = "c1") -> None:
        self.me = PeerIdentity(cluster_id, node_id, f"data_dir_id-{node_id}")
        self.frames: list[tuple[str, bytes]] = []
        self.up: list[str] = []
        self.down: list[str] = []
        self.received = 0
        self.why_not = ""
        self.lost = self.too_old = ""
        self.rejections: list[tuple[str, bool]] = []
        self.asked = 0

    def identity(self) -> PeerIdentity:
        return self.me

    def check_membership(self, peer: PeerIdentity) -> str:
        return self.why_not or ("" if peer.cluster_id == self.me.cluster_id else "another cluster")

    def check_version(self, _peer: PeerIdentity) -> str:
        self.asked += 1
        return self.too_old

    def check_rollback(self, peer: PeerIdentity) -> str:
        return self.lost and f"{self.lost} {peer.log_end}"

    def on_rejected(self, _peer: str, rejection: NodeRejectedError) -> None:
        self.rejections.append((str(rejection), isinstance(rejection, RolledBackError)))

    def on_frame(self, peer: str, frame: bytes) -> None:
        if frame == b"poison":
            raise PeerError("poison")
        self.frames.append((peer, frame))

    def on_slow_frame(self, peer: str) -> None:
        pass

    def on_received(self) -> None:
        self.received += 1

    def on_up(self, peer: str) -> None:
        self.up.append(peer)

    def on_down(self, peer: str) -> None:
        self.down.append(peer)

    async def on_ask(self, peer: PeerIdentity, request: bytes) -> bytes:
        if request == b"bad":
            raise PeerError("bad question")
        return b"%b asked %b" % (peer.node_id.encode(), request)


class Node:
    """A ``PeerNetwork`` and its owner. Extra keyword arguments are passed to ``Owner``."""

    def __init__(
        self,
        node_id: str,
        tls: PeerTls | None = None,
        port: int = 0,
        secret: Secret | None = lambda: SECRET,
        *,
        insecure: bool = False,
        **owner: Any,
    ) -> None:
        self.owner = Owner(node_id, **owner)
        self.network = PeerNetwork(
            ("127.0.0.1", port),
            tls=tls,
            secret=secret,
            insecure=insecure,
            random=random.Random(1).random,
        )

    async def start(self) -> Self:
        await self.network.start(self.owner)
        return self

    @property
    def id(self) -> str:
        return self.owner.me.node_id

    def know(self, *others: "Node") -> None:
        self.network.set_peers({other.id: other.network.address for other in others})

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect as an unauthenticated client."""
        host, _, port = self.network.address.rpartition(":")
        return await asyncio.open_connection(host, int(port))
