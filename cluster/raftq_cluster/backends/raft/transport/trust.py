"""Decide whether the node at the other end of a connection has proved that it belongs to the cluster.

There are two proofs:

- With TLS, the peer's certificate must have the peer's node id, as in ``URI:raftq:node:n2`` (see ``tls``).
- Without TLS, or if this node has a secret besides its certificate, the peer must know the secret (see ``authentication``).

The first version of raftq had neither: it had no secret, and took the node id from the certificate's common name. A
cluster is upgraded one node at a time, so its members must be able to connect without proofs for a while. Until the
cluster switches to log format 2, ``requires_proof`` is therefore false, and a member's missing proof is only a warning.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from raftq_cluster.backends.raft.transport.api import PeerError, PeerIdentity
from raftq_cluster.backends.raft.transport.tls import common_name_of, node_id_of

Secret = Callable[[], bytes]
"""Returns the current cluster secret."""


class Trust(NamedTuple):
    """What this node demands of other nodes."""

    secret: Secret | None
    uses_tls: bool
    requires_proof: Callable[[], bool]  # False while members can still run the first version
    check_admission: Callable[[PeerIdentity], str]  # returns why a peer is not a member, or ""

    def authenticate(
        self, peer: PeerIdentity, certificate: Mapping[str, Any], *, knows_secret: bool
    ) -> str:
        """Check a peer that has introduced itself. Return a warning if it is accepted without a proof, or else "".

        Args:
            peer: who the peer says that it is.
            certificate: the peer's verified certificate, if the connection uses TLS.
            knows_secret: whether the peer has shown that it knows the cluster secret.

        Raises:
            PeerError: the peer must not be trusted.
        """
        warning = self.authenticate_member(peer.node_id, certificate, knows_secret=knows_secret)
        if warning and self.check_admission(peer):  # only members may lack a proof
            raise PeerError(warning)
        return warning

    def authenticate_member(
        self, node_id: str, certificate: Mapping[str, Any], *, knows_secret: bool
    ) -> str:
        """Check the proofs as ``authenticate`` does, but leave it to the caller to check that the peer is a member."""
        warning = _check_certificate(node_id, certificate) if self.uses_tls else ""
        needs_secret = self.secret is not None or not self.uses_tls
        # Only the first missing proof is reported, because one has the same effect as two.
        if needs_secret and not knows_secret and not warning:
            peer = f"node {node_id}" if node_id else "the other node"
            warning = (
                f"{peer} does not prove that it knows the cluster secret: give all nodes the same"
                " --cluster-secret-file, and run the same version of raftq on all of them"
            )
        if warning and self.requires_proof():
            raise PeerError(warning)
        return warning


def _check_certificate(node_id: str, certificate: Mapping[str, Any]) -> str:
    """Return "" if the certificate has the node's URI, or a warning if only its common name fits. Otherwise raise."""
    if not node_id:  # it would match each certificate that has no node id
        raise PeerError("the certificate is not that of a node with a known id")
    if node_id_of(certificate) == node_id:
        return ""
    if common_name_of(certificate) == node_id:
        return f"the certificate of node {node_id} lacks the name URI:raftq:node:{node_id}"
    raise PeerError(f"the certificate is not that of node {node_id}")
