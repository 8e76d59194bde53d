"""``raftq cert dev``: what the files are, and that both ends of a TLS connection take them."""

import os
import ssl
import sys
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from tests.support.client.raftq_command import invoke
from tests.support.client.recording_client import RecordingClient

from raftq.cli.certificates import CertificateAuthority
from raftq_cluster.backends.raft.transport.tls import PeerTls, TlsContexts, node_id_of


def make(folder, *arguments):
    ran = invoke(RecordingClient(), "cert", "dev", "--out", str(folder), *arguments)
    assert ran.code == 0, ran.err
    return ran


def certificate(path):
    return x509.load_pem_x509_certificate(path.read_bytes())


def shake_hands(server, client, server_hostname=None):
    """Do a handshake in memory; give what each side knows of the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        server.wrap_bio(to_server, to_client, server_side=True),
        client.wrap_bio(to_client, to_server, server_hostname=server_hostname),
    ]
    waiting = list(ends)
    for _ in range(10):
        for end in list(waiting):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            waiting.remove(end)
        if not waiting:
            return ends[0].getpeercert(), ends[1].getpeercert()
    raise AssertionError("the handshake does not end")


def server_of(folder, node):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=folder / "ca.pem")
    context.load_cert_chain(folder / f"{node}.pem", folder / f"{node}.key")
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def client_of(folder, name=None):
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if name:
        context.load_cert_chain(folder / f"{name}.pem", folder / f"{name}.key")
    return context


def test_cert_dev_prints_one_path_per_line(tmp_path):
    ran = make(tmp_path / "certs", "n1", "--node", "n2")
    names = [Path(line).name for line in ran.out.splitlines()]
    assert names == [f"{stem}{end}" for stem in ("ca", "n1", "n2", "client") for end in (".pem", ".key")]  # fmt: skip
    assert all(Path(line).is_file() for line in ran.out.splitlines())


def test_cert_dev_makes_keys_owner_only_regardless_of_umask(tmp_path):
    before = os.umask(0)
    try:
        make(tmp_path, "n1")
    finally:
        os.umask(before)
    modes = {path.suffix: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert modes == {".pem": 0o644, ".key": 0o600}


@pytest.mark.parametrize("host", ["n2", "localhost", "127.0.0.1", "::1", "10.0.0.2", "q.example"])
def test_cert_dev_node_cert_is_valid_for_all_its_names(tmp_path, host):
    make(tmp_path, "n2=10.0.0.2,q.example")
    of_client, _ = shake_hands(server_of(tmp_path, "n2"), client_of(tmp_path, "client"), host)
    assert ("URI", "raftq:client:client") in of_client["subjectAltName"]


def test_cert_dev_node_cert_is_invalid_for_other_host(tmp_path):
    make(tmp_path, "n1")
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        shake_hands(server_of(tmp_path, "n1"), client_of(tmp_path, "client"), "n2")


def test_cert_dev_client_cert_cannot_act_as_server(tmp_path):
    make(tmp_path, "n1")
    with pytest.raises(ssl.SSLCertVerificationError, match=r"purpose|unsuitable"):
        shake_hands(server_of(tmp_path, "client"), client_of(tmp_path, "client"), "localhost")


def test_cert_dev_node_certs_identify_peers(tmp_path):
    make(tmp_path, "n1", "n2")
    n1, n2 = (
        TlsContexts(
            PeerTls(tmp_path / f"{node}.pem", tmp_path / f"{node}.key", tmp_path / "ca.pem"),
            partial(str, node),
        )
        for node in ("n1", "n2")
    )
    of_client, of_server = shake_hands(n1.server, n2.client)
    assert (node_id_of(of_client), node_id_of(of_server)) == ("n2", "n1")


def test_client_cert_named_like_node_has_no_node_id(tmp_path):
    ca = CertificateAuthority(tmp_path, datetime.now(UTC))
    node = ca.issue_node_cert("n1", ["n1"], 1)
    client = ca.issue_client_cert("n2", 1)
    contexts = TlsContexts(PeerTls(node.cert, node.key, ca.pair.cert), lambda: "n1")
    of_client, _ = shake_hands(contexts.server, client_of(tmp_path, "n2"), "n1")
    assert client.cert.name == "n2.pem"
    assert node_id_of(of_client) == ""


def test_cert_dev_rerun_keeps_ca_and_reissues_certs(tmp_path):
    make(tmp_path, "n1")
    ca, n1 = ((tmp_path / name).read_bytes() for name in ("ca.pem", "n1.pem"))
    make(tmp_path, "n1", "n4", "--client", "reports")
    assert (tmp_path / "ca.pem").read_bytes() == ca
    assert (tmp_path / "n1.pem").read_bytes() != n1
    shake_hands(server_of(tmp_path, "n4"), client_of(tmp_path, "reports"), "n4")


def test_cert_dev_days_sets_validity(tmp_path):
    make(tmp_path, "--days", "7")
    left = certificate(tmp_path / "n1.pem").not_valid_after_utc - datetime.now(UTC)
    assert timedelta(days=6) < left <= timedelta(days=7)


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (("ca",), "is not a valid name"),
        (("CA",), "is not a valid name"),
        (("n1", "N1"), "named twice"),
        (("n 1",), "is not a valid name"),
        (("../n1",), "is not a valid name"),
        (("n1=a b",), "neither a host name"),
        (("n1=10.0.0.1:7000",), "neither a host name"),
        (("n1=[fe80::1],::ffff:10.0.0.1,2001:db8:0:0:0:0:0:1",), ""),
        (("n1=",), ""),
        (("n1", "n1"), "named twice"),
        (("client",), "named twice"),
        (("--days", "0"), "--days"),
    ],
)
def test_cert_dev_rejects_invalid_node_before_writing(tmp_path, arguments, why):
    folder = tmp_path / "certs"
    ran = invoke(RecordingClient(), "cert", "dev", "--out", str(folder), *arguments)
    if why:
        assert ran.code == 2
        assert why in ran.err
        assert not folder.exists()
    else:
        assert ran.code == 0


def test_cert_dev_rejects_and_keeps_ca_without_key(tmp_path):
    make(tmp_path, "n1")
    (tmp_path / "ca.key").unlink()
    ca = (tmp_path / "ca.pem").read_bytes()
    ran = invoke(RecordingClient(), "cert", "dev", "--out", str(tmp_path), "n1")
    assert ran.code == 2
    assert "ca.key is missing" in ran.err
    assert (tmp_path / "ca.pem").read_bytes() == ca


@pytest.mark.parametrize("broken", [b"", b"no key at all"])
def test_cert_dev_rejects_corrupt_ca_in_one_line(tmp_path, broken):
    make(tmp_path, "n1")
    (tmp_path / "ca.key").write_bytes(broken)
    ran = invoke(RecordingClient(), "cert", "dev", "--out", str(tmp_path), "n1")
    assert ran.code == 2
    assert "are not a raftq CA" in ran.err.splitlines()[0]


def test_cert_dev_rejects_key_of_other_ca(tmp_path):
    make(tmp_path / "a")
    make(tmp_path / "b")
    (tmp_path / "b/ca.key").replace(tmp_path / "a/ca.key")
    ran = invoke(RecordingClient(), "cert", "dev", "--out", str(tmp_path / "a"))
    assert "is not the key of" in ran.err


def test_cert_dev_names_missing_extra(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, "raftq.cli.certificates", raising=False)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    ran = invoke(RecordingClient(), "cert", "dev", "--out", str(tmp_path))
    assert ran.code == 2
    assert "next: pip install 'raftq[certs]'" in ran.err


def test_cert_without_subcommand_shows_help():
    ran = invoke(RecordingClient(), "cert")
    assert ran.code == 0
    assert "dev" in ran.out


def test_peer_tls_keeps_contexts_while_files_mismatch(tmp_path):
    make(tmp_path, "n1", "n2")
    contexts = TlsContexts(
        PeerTls(tmp_path / "n1.pem", tmp_path / "n1.key", tmp_path / "ca.pem"), lambda: "n1"
    )
    key = (tmp_path / "n1.key").read_bytes()
    (tmp_path / "n1.key").write_bytes((tmp_path / "n2.key").read_bytes())
    contexts.refresh()
    assert "is not the key of" in contexts.failure
    _, of_server = shake_hands(contexts.server, contexts.client)
    assert node_id_of(of_server) == "n1"
    (tmp_path / "n1.key").write_bytes(key)
    contexts.refresh(always=True)
    assert contexts.failure == ""
    shake_hands(contexts.server, contexts.client)


def test_cert_dev_client_leaves_node_cert_unchanged(tmp_path):
    make(tmp_path, "n1=queue1.example.org")
    before = (tmp_path / "n1.pem").read_bytes()
    make(tmp_path, "--client", "reports")
    assert (tmp_path / "n1.pem").read_bytes() == before


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def refusal(folder, *arguments):
    """Return the error of a command that must fail, and change nothing in ``folder``."""
    before = contents(folder)
    ran = invoke(RecordingClient(), "cert", "dev", *arguments)
    assert (ran.code, contents(folder)) == (2, before)
    return ran.err


def test_cert_dev_says_whether_it_has_created_a_ca(tmp_path):
    issued = f"issued n1.pem, client.pem in {tmp_path}, valid for 365 days"
    created, *rest = make(tmp_path, "n1").err.splitlines()
    assert created.startswith(f"created a new CA in {tmp_path}; no existing node or client trusts")
    assert rest[-1] == issued
    assert make(tmp_path, "n1").err.splitlines() == rest


def test_cert_dev_says_for_which_hosts_a_certificate_is_valid(tmp_path):
    make(tmp_path, "n1=10.0.0.1")
    assert make(tmp_path, "n1=q.example", "n2").err.splitlines()[:2] == [
        "n1.pem is valid only for n1, localhost, 127.0.0.1, ::1, 10.0.0.1, q.example",
        "n2.pem is valid only for n2, localhost, 127.0.0.1, ::1",
    ]


def test_cert_dev_renew_requires_names(tmp_path):
    make(tmp_path, "n1", "n2")
    assert "Name the nodes" in refusal(tmp_path, "--renew", "--out", str(tmp_path))


@pytest.mark.parametrize("again", [(), ("n1",), ("n1=10.0.0.9",), ("--renew", "n1")])
def test_cert_dev_renewal_keeps_the_hosts_and_renews_the_client(tmp_path, again):
    make(tmp_path, "n1=q.example,10.0.0.1,2001:db8::1")
    before = contents(tmp_path)
    make(tmp_path, *again)
    renewed = {path.stem for path, data in contents(tmp_path).items() if data != before[path]}
    assert renewed == {"n1", "client"}
    for host in ("q.example", "10.0.0.1", "2001:db8::1"):
        shake_hands(server_of(tmp_path, "n1"), client_of(tmp_path, "client"), host)


def test_cert_dev_drops_a_host_once_the_old_certificate_is_deleted(tmp_path):
    make(tmp_path, "n1=q.example")
    (tmp_path / "n1.pem").unlink()
    make(tmp_path, "n1")
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        shake_hands(server_of(tmp_path, "n1"), client_of(tmp_path, "client"), "q.example")


def test_cert_dev_without_out_does_not_overlook_a_ca_in_the_working_directory(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    make(".", "n1")
    assert "--out ." in refusal(tmp_path, "n1")
    make("raftq-certs", "n1")  # as for a rotation of the CA


def test_cert_dev_renew_creates_no_ca(tmp_path):
    error = refusal(tmp_path, "--renew", "n1", "--out", str(tmp_path / "misspelt"))
    assert "ca.key is missing" in error


def test_cert_dev_renew_refuses_a_node_whose_hosts_it_cannot_know(tmp_path):
    make(tmp_path, "n1")
    assert "n2.pem is missing" in refusal(tmp_path, "--renew", "n1", "n2", "--out", str(tmp_path))


def test_cert_dev_replaces_no_certificate_with_one_of_a_new_ca(tmp_path):
    make(tmp_path, "n1")
    for name in ("ca.pem", "ca.key"):  # what is left is a standalone node's directory
        (tmp_path / name).unlink()
    assert "ca.key is missing" in refusal(tmp_path, "n1", "--out", str(tmp_path))


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (("n2", "--client", "n1"), "n1.pem is not a client's certificate"),
        (("n2", "reports"), "reports.pem is not a node's certificate"),
        (("n2", "notes"), "notes.pem holds no certificate"),
    ],
)
def test_cert_dev_replaces_no_file_of_another_kind(tmp_path, arguments, why):
    make(tmp_path, "n1", "--client", "reports")
    (tmp_path / "notes.pem").write_text("no certificate")
    assert why in refusal(tmp_path, *arguments, "--out", str(tmp_path))
