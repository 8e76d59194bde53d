"""Every user of PEM files loads all their certificates or names the cause, and none prompts for a passphrase."""

import os
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

import raftq
from raftq.cli.certificates import CertificateAuthority
from raftq.transport import tls as client_tls
from raftq_cluster.auth.issuer import IssuerEntry, fetch_from_provider
from raftq_cluster.backends.raft.transport.tls import PeerTls, TlsContexts
from raftq_cluster.commands import health
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Address, Settings
from raftq_cluster.servers.tls import TlsFiles, context_of

Load = Callable[[PeerTls], ssl.SSLContext]
REFUSED = (StartError, raftq.InvalidRequest)
STRAY = r"line \d+: each BEGIN and END marker needs a line of its own"


def for_clients(files: PeerTls) -> ssl.SSLContext:
    return context_of(TlsFiles(*files))


def for_peers(files: PeerTls) -> ssl.SSLContext:
    return TlsContexts(files, lambda: "n1").server


def of_client(files: PeerTls) -> ssl.SSLContext:
    cert, key, ca = map(str, files)
    return client_tls.TlsContexts(raftq.Credentials(cert=cert, key=key, ca=ca)).context()


@pytest.fixture(params=[for_clients, for_peers, of_client])
def load(request: pytest.FixtureRequest) -> Load:
    return request.param


@pytest.fixture
def files(tmp_path: Path) -> PeerTls:
    authority = CertificateAuthority(tmp_path, datetime.now(UTC))
    return PeerTls(*authority.issue_node_cert("n1", ["localhost"], 1), authority.pair.cert)


@pytest.fixture
def other_ca(tmp_path: Path) -> str:
    return CertificateAuthority(tmp_path / "other", datetime.now(UTC)).pair.cert.read_text()


def encrypt(key: Path) -> None:
    encryption = serialization.BestAvailableEncryption(b"passphrase")
    loaded = serialization.load_pem_private_key(key.read_bytes(), None)
    form = serialization.PrivateFormat.PKCS8
    key.write_bytes(loaded.private_bytes(serialization.Encoding.PEM, form, encryption))


def test_load_accepts_byte_order_mark_crlf_comments_and_combined_files(
    load: Load, files: PeerTls, other_ca: str
) -> None:
    bundle = f"{files.ca.read_text()}\n# Főtanúsítvány\n{other_ca}".replace("\n", " \r\n")
    files.ca.write_bytes(bundle.rstrip().encode("utf-8-sig"))
    files.key.write_text(files.key.read_text() + files.cert.read_text())
    assert len(load(files._replace(cert=files.key)).get_ca_certs()) == 2


@pytest.mark.parametrize("name", ["ca", "cert"])
@pytest.mark.parametrize(
    ("saved", "why"),
    [
        (lambda pem: pem.encode("utf-16-le"), "is not UTF-8 text"),
        (ssl.PEM_cert_to_DER_cert, "is not UTF-8 text"),
        (lambda pem: ("  " + pem.replace("\n", "\n  ")).encode(), STRAY),
        (lambda pem: pem.replace("\n", "\r").encode(), STRAY),
        (lambda pem: b"\n" + pem.encode("utf-8-sig"), STRAY),
        (lambda pem: (pem.rstrip() + pem).encode(), STRAY),
        (lambda pem: pem.partition("\n")[2].encode(), STRAY),
        (lambda pem: pem.replace("CERTIFICATE", "PKCS7").encode(), "openssl pkcs7 -print_certs"),
    ],
)
def test_load_refuses_an_appended_certificate_that_openssl_would_skip(
    load: Load, files: PeerTls, other_ca: str, name: str, saved: Callable[[str], bytes], why: str
) -> None:
    path = getattr(files, name)
    path.write_bytes(path.read_bytes() + saved(other_ca))
    with pytest.raises(REFUSED, match=f"{name}: {path}.*{why}"):
        load(files)


def test_client_context_trusts_the_system_without_a_file(
    files: PeerTls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(files.ca))
    assert len(client_tls.TlsContexts(raftq.Credentials()).context().get_ca_certs()) == 1


def test_load_explains_a_reversed_chain(load: Load, files: PeerTls) -> None:
    files.cert.write_text(files.ca.read_text() + files.cert.read_text())
    with pytest.raises(REFUSED, match="is not the key of the first certificate in"):
        load(files)


def test_load_names_an_empty_certificate(load: Load, files: PeerTls) -> None:
    files.cert.write_text("")
    with pytest.raises(REFUSED, match=f"cert: {files.cert} holds no certificate in PEM"):
        load(files)


@pytest.mark.parametrize("name", ["ca", "cert"])
def test_load_names_a_damaged_certificate(load: Load, files: PeerTls, name: str) -> None:
    path = getattr(files, name)
    path.write_text(path.read_text().replace("M", "N", 3))
    with pytest.raises(REFUSED, match=f"{path}.* cannot be used"):
        load(files)


def test_peer_tls_keeps_its_certificate_if_the_new_key_is_encrypted(files: PeerTls) -> None:
    contexts = TlsContexts(files, lambda: "n1")
    before = contexts.server
    encrypt(files.key)
    contexts.refresh()
    assert contexts.failure.startswith(f"--peer-key: {files.key} is encrypted")
    assert contexts.server is before


def test_peer_tls_does_not_wait_for_a_key_from_a_pipe(files: PeerTls) -> None:
    contexts = TlsContexts(files, lambda: "n1")
    files.key.unlink()
    os.mkfifo(files.key)
    contexts.refresh()
    assert contexts.failure.startswith(f"--peer-key: {files.key} is a pipe")


def test_health_probe_refuses_an_encrypted_key(files: PeerTls) -> None:
    encrypt(files.key)
    cert, key, ca = map(str, files)
    settings = Settings(http=Address("127.0.0.1", 1), tls_cert=cert, tls_key=key, tls_ca=ca)
    with pytest.raises(StartError, match=f"--tls-key: {key} is encrypted"):
        health.probe(settings, health.LIVE)


def test_fetch_from_provider_refuses_a_ca_file_with_an_indented_certificate(
    files: PeerTls, other_ca: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("raftq_cluster.auth.issuer.build_opener")  # no request may be sent
    files.ca.write_text(f"{files.ca.read_text()}  {other_ca}")
    entry = IssuerEntry(url="https://localhost", audience="raftq", ca=str(files.ca))
    with pytest.raises(ValueError, match=STRAY):
        fetch_from_provider(entry, entry.url)
