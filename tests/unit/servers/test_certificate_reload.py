"""A node keeps its certificate until the renewed one would be accepted, unless the reload removes a CA."""

import datetime as dt
import ssl
import time
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftq.cli.certificates import CertificateAuthority
from raftq_cluster.backends.raft.transport.tls import PeerTls, TlsContexts
from raftq_cluster.servers.tls import ServerTls, TlsFiles

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
DAY = dt.timedelta(days=1)


class Files:
    """The certificate, key and CA of the node n1."""

    def __init__(self, folder: Path) -> None:
        self._authority = CertificateAuthority(folder, dt.datetime.now(dt.UTC))
        self.cert, self.key = self._authority.issue_node_cert("n1", ["localhost"], 9)
        self.ca = folder / "trusted.pem"
        self.own_ca = self._authority.pair.cert.read_bytes()
        other = CertificateAuthority(folder / "other", dt.datetime.now(dt.UTC))
        self.other_ca = other.pair.cert.read_bytes()
        self.ca.write_bytes(self.own_ca)

    def renew(self, *, node="n1", purposes=(SERVER, CLIENT), begin=-DAY, end=DAY) -> None:
        """Replace the certificate. ``begin`` and ``end`` are relative to now."""
        old, now = x509.load_pem_x509_certificate(self.cert.read_bytes()), dt.datetime.now(dt.UTC)
        builder = x509.CertificateBuilder(
            old.issuer, old.subject, old.public_key(), 1, now + begin, now + end
        )
        uri = x509.UniformResourceIdentifier(f"raftq:node:{node}")
        builder = builder.add_extension(x509.SubjectAlternativeName([uri]), critical=False)
        if purposes:
            builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        key = serialization.load_pem_private_key(self._authority.pair.key.read_bytes(), None)
        certificate = builder.sign(key, hashes.SHA256())
        self.cert.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))

    def load(self, port: str) -> TlsContexts | ServerTls:
        if port == "peer":
            return TlsContexts(PeerTls(self.cert, self.key, self.ca), lambda: "n1")
        return ServerTls(TlsFiles(self.cert, self.key, self.ca))


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


def context_in_use(tls: TlsContexts | ServerTls) -> ssl.SSLContext:
    return tls.server if isinstance(tls, TlsContexts) else tls.context


def is_replaced_by_refresh(tls: TlsContexts | ServerTls) -> bool:
    before = context_in_use(tls)
    tls.refresh(always=True)
    return context_in_use(tls) is not before


@pytest.mark.parametrize(
    ("port", "fault", "why"),
    [
        ("peer", {"purposes": [SERVER]}, "certificate purpose"),
        ("peer", {"purposes": [CLIENT]}, "certificate purpose"),
        ("peer", {"node": "n2"}, "lacks the name URI:raftq:node:n1"),
        ("peer", {"begin": DAY / 2}, "not yet valid"),
        ("peer", {"end": -DAY / 2}, "has expired"),
        ("client", {"purposes": [CLIENT]}, "not for server authentication"),
        ("client", {"begin": DAY / 2}, "not yet valid"),
        ("client", {"end": -DAY / 2}, "has expired"),
    ],
)
def test_refresh_keeps_the_old_certificate_if_the_new_one_would_be_refused(
    files, caplog, port, fault, why
):
    caplog.set_level("INFO")
    tls = files.load(port)
    files.renew(**fault)
    assert not is_replaced_by_refresh(tls)
    tls.refresh()
    assert why in tls.refusal
    assert "keeps its previous certificate" in tls.refusal
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    files.renew()
    assert is_replaced_by_refresh(tls)
    assert not tls.refusal


@pytest.mark.parametrize(
    ("port", "fields"),
    [
        ("peer", {"purposes": []}),
        ("client", {"purposes": []}),
        ("client", {"purposes": [SERVER], "node": "n2"}),
    ],
)
def test_refresh_accepts_a_certificate_that_suits_its_port(files, port, fields):
    tls = files.load(port)
    files.renew(**fields)
    assert is_replaced_by_refresh(tls)
    assert not tls.refusal


def test_refresh_takes_the_certificate_once_it_is_valid_without_a_change_of_files(files):
    now_s = time.time()
    tls = ServerTls(TlsFiles(files.cert, files.key), lambda: now_s)
    before = tls.context
    files.renew(begin=DAY / 4)
    tls.refresh()
    assert tls.context is before
    now_s += DAY.total_seconds() / 2
    tls.refresh()
    assert tls.context is not before
    assert not tls.refusal


@pytest.mark.parametrize("port", ["peer", "client"])
def test_refresh_never_delays_the_removal_of_a_ca(files, port):
    files.ca.write_bytes(files.own_ca + files.other_ca)
    tls = files.load(port)
    files.renew(begin=DAY / 2)
    files.ca.write_bytes(files.own_ca)
    assert is_replaced_by_refresh(tls)
    assert len(context_in_use(tls).get_ca_certs()) == 1
    assert "not yet valid" in tls.refusal
    assert "previous" not in tls.refusal


@pytest.mark.parametrize("port", ["peer", "client"])
def test_refresh_adds_a_ca_if_the_old_certificate_is_refused_too(files, port):
    files.renew(end=-DAY / 2)
    tls = files.load(port)
    assert "has expired" in tls.refusal
    before = context_in_use(tls)
    tls.refresh()
    assert context_in_use(tls) is before  # a new context would close the connections between shards
    files.ca.write_bytes(files.own_ca + files.other_ca)
    assert is_replaced_by_refresh(tls)
