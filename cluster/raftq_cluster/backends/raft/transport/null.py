"""A network without peers, for a node that has no peer port."""

# ruff: noqa: ARG002  # the unused arguments are required by the interface

from collections.abc import Mapping

from raftq_cluster.backends.raft.transport.api import PeerCallbacks, PeerRequestError


class NullNetwork:
    """An ``api.Network`` that reaches no node."""

    address = ""

    async def start(self, callbacks: PeerCallbacks) -> None:
        """Do nothing: there is no port to listen on."""

    async def stop(self) -> None:
        """Do nothing: there are no connections to close."""

    async def wait_until_tried(self) -> None:
        """Return at once: this network connects to no node."""

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Do nothing: this network connects to no node."""

    def is_banned(self, node_id: str) -> bool:
        del node_id
        return False

    def is_up(self, peer: str) -> bool:
        return False

    def refusal_by(self, peer: str) -> str:
        """Return "": no node can respond."""
        del peer
        return ""

    def send(self, peer: str, frame: bytes) -> bool:
        return False

    def flush(self) -> None:
        """Do nothing: ``send`` never buffers a frame."""

    async def ask(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        raise PeerRequestError(f"the request to {address} failed: this node has no peer port")
