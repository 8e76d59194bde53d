"""A certificate that expires soon is reported, in days, until it is replaced."""

import datetime as dt
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from raftq.cli import certificates
from raftq_cluster.observability.certificate_expiry import CertificateExpiry

DAY_S = 86_400


def write(folder: Path, days: int) -> Path:
    authority = certificates.CertificateAuthority(folder, dt.datetime.now(dt.UTC))
    return authority.issue_node_cert("n1", ["127.0.0.1"], days).cert


def test_certificate_expiry_logs_upcoming_expiry_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = write(tmp_path, 100)
    now_s = [dt.datetime.now(dt.UTC).timestamp()]
    expiry = CertificateExpiry([path, path, tmp_path / "missing"], now_s=lambda: now_s[0])
    assert list(expiry.warnings()) == []
    assert expiry.seconds_left()[str(path)] == pytest.approx(100 * DAY_S, abs=DAY_S)
    now_s[0] += 85 * DAY_S
    expiry.refresh()
    expiry.refresh(always=True)
    assert caplog.messages == ["certificate expires soon"]
    (sentence,) = expiry.warnings()
    assert sentence.startswith("the certificate n1.pem expires in ")
    now_s[0] += 25 * DAY_S
    caplog.clear()
    expiry.refresh()
    expiry.refresh()
    assert caplog.messages == ["certificate has expired"]
    assert list(expiry.warnings()) == ["the certificate n1.pem has expired"]


def test_certificate_expiry_skips_unchanged_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expiry = CertificateExpiry([write(tmp_path, 100)])
    monkeypatch.delattr("raftq_cluster.observability.certificate_expiry.read_certificates")
    expiry.refresh()
    assert expiry.seconds_left()


def test_certificate_expiry_uses_earliest_of_chain_and_latest_of_cas(
    tmp_path: Path,
) -> None:
    texts = [write(tmp_path / str(days), days).read_text() for days in (100, 400)]
    both = tmp_path / "both.pem"
    both.write_text("".join(texts))
    now_s = dt.datetime.now(dt.UTC).timestamp() + 101 * DAY_S
    assert list(CertificateExpiry([both], now_s=lambda: now_s).warnings()) == [
        "the certificate both.pem has expired"
    ]
    assert list(CertificateExpiry([], [both], lambda: now_s).warnings()) == []


@pytest.mark.parametrize(
    ("days", "left", "is_told"), [(10, 3, False), (10, 1, True), (90, 20, False)]
)
def test_certificate_expiry_warns_at_last_fifth_of_short_lifetime(
    tmp_path: Path, days: int, left: int, *, is_told: bool
) -> None:
    path = write(tmp_path, days)
    now_s = dt.datetime.now(dt.UTC).timestamp() + (days - left) * DAY_S
    assert bool(list(CertificateExpiry([path], now_s=lambda: now_s).warnings())) == is_told


def test_certificate_expiry_logs_unknown_for_file_that_cannot_be_parsed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "n1.pem"
    path.write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    CertificateExpiry([path])
    assert caplog.messages == ["the expiry of a certificate is unknown"]


@pytest.mark.parametrize("signer", ["old", "new"])
def test_warnings_name_an_expiring_ca_only_if_it_signed_the_node(
    tmp_path: Path, signer: str
) -> None:
    now = dt.datetime.now(dt.UTC)
    created = {"old": now - dt.timedelta(days=3_640), "new": now}  # a CA is valid for 3,650 days
    cas = {
        name: certificates.CertificateAuthority(tmp_path / name, at) for name, at in created.items()
    }
    bundle = tmp_path / "ca.pem"
    bundle.write_text("".join(ca.pair.cert.read_text() for ca in cas.values()))
    node = cas[signer].issue_node_cert("n1", ["127.0.0.1"], 5_000).cert
    expiry = CertificateExpiry([node], [bundle], lambda: now.timestamp() + 60)
    if signer == "old":
        assert list(expiry.warnings()) == ["the CA in ca.pem that signed n1.pem expires in 9 days"]
        assert expiry.seconds_left()[str(bundle)] == pytest.approx(10 * DAY_S, abs=100)
        node.write_text(cas["new"].issue_node_cert("n1", ["127.0.0.1"], 100).cert.read_text())
        expiry.refresh(always=True)
    assert list(expiry.warnings()) == []


def issue(name: str, key: str, issuer: str, issuer_key: str, days: int, *, with_ids: bool) -> str:
    """Return a certificate in PEM that expires in ``days``. Keys are derived from their names."""
    own, signing = (
        ec.derive_private_key(int.from_bytes(text.encode()), ec.SECP256R1())
        for text in (key, issuer_key)
    )
    now = dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=own.public_key(),
        serial_number=1,
        not_valid_before=now - dt.timedelta(days=1_000),
        not_valid_after=now + dt.timedelta(days=days),
    )
    if with_ids:
        for extension in (
            x509.SubjectKeyIdentifier.from_public_key(own.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signing.public_key()),
        ):
            builder = builder.add_extension(extension, critical=False)
    return builder.sign(signing, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


NODE = ("n1", "n1", "ca", "k1", 500)
OLD_CA = ("ca", "k1", "ca", "k1", 10)
OTHER_CA = ("other", "k2", "other", "k2", 900)
INTERMEDIATE = ("ca", "k1", "root", "k0", 800)
ROOT = ("root", "k0", "root", "k0", 20)


@pytest.mark.parametrize(
    ("chain", "cas", "with_ids", "days"),
    [
        pytest.param([NODE], [OLD_CA, ("ca", "k2", "ca", "k2", 900)], True, 10, id="same name"),
        pytest.param([NODE], [OLD_CA, ("ca", "k1", "ca", "k1", 900)], True, 900, id="renewed"),
        pytest.param([NODE], [OLD_CA, OTHER_CA], False, 10, id="no key identifiers"),
        pytest.param([NODE, INTERMEDIATE], [ROOT, OTHER_CA], True, 20, id="intermediate in chain"),
        pytest.param([NODE], [INTERMEDIATE, ROOT, OTHER_CA], True, 20, id="intermediate as CA"),
        pytest.param([NODE], [ROOT, OTHER_CA], True, 900, id="unrelated"),
    ],
)
def test_seconds_left_follows_the_chain_of_the_node_into_the_ca_file(
    tmp_path: Path, chain: list, cas: list, days: int, *, with_ids: bool
) -> None:
    node, bundle = tmp_path / "n1.pem", tmp_path / "ca.pem"
    for path, rows in ((node, chain), (bundle, cas)):
        path.write_text("".join(issue(*row, with_ids=with_ids) for row in rows))
    left_s = CertificateExpiry([node], [bundle]).seconds_left()[str(bundle)]
    assert round(left_s / DAY_S) == days
