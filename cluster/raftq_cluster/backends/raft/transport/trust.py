"""Decide whether the node at the other end of a connection has proved that it belongs to the cluster.

With TLS, the peer's certificate must name the peer. Without TLS, or if this node has a secret in addition to its
certificates, the peer must prove that it knows the cluster secret (see ``proof``).

The first version of raftq had no secret, and took the peer's name from the certificate's common name. Clusters are
upgraded one node at a time. So a member's missing proof is only recorded, until the log format shows that all
members can provide one.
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

    def check(
        self,
        node_id: str,
        certificate: Mapping[str, Any],
        identity: PeerIdentity,
        *,
        knows_secret: bool,
    ) -> str:
        """Do as ``check_proof``, but tolerate a missing proof only if ``identity`` is that of a member."""
        missing_proof = self.check_proof(node_id, certificate, knows_secret=knows_secret)
        if missing_proof and self.check_admission(identity) != "":
            raise PeerError(missing_proof)
        return missing_proof

    def check_proof(
        self, node_id: str, certificate: Mapping[str, Any], *, knows_secret: bool
    ) -> str:
        """Return "" if the peer has proved itself, or the first proof that it lacks if that is still tolerated.

        Args:
            node_id: the node that the peer must be; "" if this node has dialed an address without knowing who is there.
            certificate: the peer's verified certificate, if the connection uses TLS.
            knows_secret: whether the peer has proved that it knows the cluster secret.

        Raises:
            PeerError: a required proof is missing, or the certificate is another node's, which is never tolerated.
        """
        is_certificate_enough = self.uses_tls and self.secret is None
        if self.uses_tls and not node_id:
            raise PeerError("the certificate is not that of a node with a known id")
        if self.uses_tls and node_id_of(certificate) != node_id:
            if common_name_of(certificate) != node_id:
                raise PeerError(f"the certificate is not that of node {node_id}")
            missing_proof = (
                f"the certificate of node {node_id} lacks the name URI:raftq:node:{node_id}"
            )
        elif knows_secret or is_certificate_enough:
            return ""
        else:
            peer = f"node {node_id}" if node_id else "the other node"
            missing_proof = (
                f"{peer} does not prove that it knows the cluster secret: give all nodes the same"
                " --cluster-secret-file, and run the same version of raftq on all of them"
            )
        if self.requires_proof():
            raise PeerError(missing_proof)
        return missing_proof
