"""What a certificate proves."""

import pytest

from raftq_cluster.backends.raft.transport.api import PeerError, PeerIdentity
from raftq_cluster.backends.raft.transport.trust import Trust


def test_a_certificate_that_names_no_node_does_not_prove_an_empty_node_id():
    trust = Trust(None, uses_tls=True, requires_proof=lambda: True, check_admission=lambda _: "")
    certificate = {"subject": ((("commonName", "ada"),),)}
    with pytest.raises(PeerError, match="the certificate is not that of"):
        trust.authenticate(PeerIdentity("", "", ""), certificate, knows_secret=False)
