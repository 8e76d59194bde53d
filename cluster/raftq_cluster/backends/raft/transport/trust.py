"""Decide whether the node at the other end of a connection has proved that it belongs to the cluster.

With TLS, the peer's certificate must name the peer. Without TLS, or if this node has a secret in addition to its
certificates, the peer must prove that it knows the cluster secret (see ``proof``).

The first version of raftq had no secret, and took the peer's name from the certificate's common name. Clusters are
upgraded one node at a time. So a member's missing proof is only recorded, until the log format shows that all
members can provide one.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from raftq_cluster.backends.raft.transport.api import PeerError, PeerIdentity
from raftq_cluster.backends.raft.transport.tls import common_name_of, node_id_of
from raftq_cluster.config.settings import is_loopback

Secret = Callable[[], bytes]
"""Returns the current cluster secret."""


def is_relayed(dialed: str, advertised: str) -> bool:
    """Return whether a local proxy relayed the connection: ``dialed`` and ``advertised`` are different loopback ports.

    ``dialed`` is the ``HOST:PORT`` that this node connected to, and ``advertised`` is the one that the peer advertises.
    While a node is down, any local user can listen on its port, relay connections to another node, and read the
    traffic. Other hosts are not checked, because port forwarding can be legitimate there, and TLS prevents
    eavesdropping.
    """
    host, _, port = dialed.rpartition(":")
    advertised_host, _, advertised_port = advertised.rpartition(":")
    return is_loopback(host) and is_loopback(advertised_host) and port != advertised_port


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
        identity: PeerIdentity | None,
        *,
        is_sealed: bool,
    ) -> str:
        """Return "" if the peer has proved itself, or which proof it lacks if that is still tolerated.

        Args:
            node_id: the node that the peer must be.
            certificate: the peer's verified certificate, if the connection uses TLS.
            identity: the identity that the peer sent; None if it sent none, so that its membership is not checked.
            is_sealed: whether the peer has proved that it knows the cluster secret.

        Raises:
            PeerError: a required proof is missing, so the peer must not be trusted.
        """
        missing_proof = self._missing_proof(node_id, certificate, is_sealed=is_sealed)
        if not missing_proof:
            return ""
        if self.requires_proof():
            raise PeerError(missing_proof)
        # The exception for the first version covers only members, so a stranger always needs a proof.
        is_stranger = identity is not None and self.check_admission(identity) != ""
        if is_stranger:
            raise PeerError(missing_proof)
        return missing_proof

    def _missing_proof(
        self, node_id: str, certificate: Mapping[str, Any], *, is_sealed: bool
    ) -> str:
        """Describe the missing proof, or return "". Raise for another node's certificate, which is never tolerated."""
        if self.uses_tls and node_id_of(certificate) != node_id:
            if common_name_of(certificate) != node_id:
                raise PeerError(f"the certificate is not that of node {node_id}")
            return f"the certificate of node {node_id} lacks the name URI:raftq:node:{node_id}"
        is_certificate_enough = self.uses_tls and self.secret is None
        if not (is_sealed or is_certificate_enough):
            return (
                f"node {node_id or 'there'} does not prove that it knows the cluster secret: give all nodes the same"
                " --cluster-secret-file, and run the same version of raftq on all of them"
            )
        return ""


class ShardAcceptor(NamedTuple):
    """How to accept connections from nodes of other shards. They forward requests and are not cluster members."""

    trust: Trust
    serve: Callable[[], asyncio.Protocol]
    """Creates the protocol that takes over a connection after the handshake."""
