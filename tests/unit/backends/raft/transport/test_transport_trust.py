"""Authentication by certificate."""

import pytest

from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.backends.raft.transport.trust import Trust


def test_authenticate_rejects_empty_node_id_with_nameless_certificate():
    trust = Trust(None, uses_tls=True)
    certificate = {"subject": ((("commonName", "ada"),),)}
    with pytest.raises(PeerError, match="the certificate is not that of"):
        trust.authenticate("", certificate, knows_secret=False)
