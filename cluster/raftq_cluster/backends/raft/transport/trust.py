"""Authenticate the node at the other end of a connection.

- With TLS, the peer's certificate must have the peer's node id, as in ``URI:raftq:node:n2`` (see ``tls``).
- Without TLS, or if this node has a secret besides its certificate, the peer must know the secret (see
  ``authentication``).
"""

from asyncio import BaseTransport
from collections.abc import Callable, Mapping
from ssl import SSLContext
from typing import Any, NamedTuple

from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.backends.raft.transport.tls import node_id_of

Secret = Callable[[], bytes]
"""Returns the current cluster secret."""


class Credentials(NamedTuple):
    """What a connection was authenticated with: the cluster secret (or b""), and the TLS context (or None)."""

    secret: bytes
    context: SSLContext | None

    @classmethod
    def of(cls, secret: bytes, transport: BaseTransport | None) -> "Credentials":
        tls = None if transport is None else transport.get_extra_info("ssl_object")
        return cls(secret, None if tls is None else tls.context)


class Trust(NamedTuple):
    """How other nodes must authenticate: with the cluster secret, a TLS certificate, or both."""

    secret: Secret | None
    uses_tls: bool

    def authenticate(
        self, node_id: str, certificate: Mapping[str, Any], *, knows_secret: bool
    ) -> None:
        """Check a peer's credentials. The caller still has to check that the peer is a member.

        Args:
            node_id: the id that the peer claims to have.
            certificate: the peer's verified certificate, if the connection uses TLS.
            knows_secret: whether the peer has shown that it knows the cluster secret.

        Raises:
            PeerError: TLS is in use, and the certificate does not belong to ``node_id``. Also raised if the cluster
                secret is required, and the peer has not shown that it knows the secret.
        """
        if self.uses_tls:
            _check_certificate(node_id, certificate)
        needs_secret = self.secret is not None or not self.uses_tls
        if needs_secret and not knows_secret:
            peer = f"node {node_id}" if node_id else "the other node"
            raise PeerError(
                f"{peer} did not authenticate with the cluster secret: give all nodes the same"
                " --cluster-secret-file"
            )


def _check_certificate(node_id: str, certificate: Mapping[str, Any]) -> None:
    if not node_id:  # an empty id would match any certificate that has no node id
        raise PeerError("the certificate is not that of a node with a known id")
    if node_id_of(certificate) != node_id:
        raise PeerError(
            f"the certificate is not that of node {node_id}: it lacks the name URI:raftq:node:{node_id}"
        )
