"""A certificate that ends soon is told, in days, until it is replaced."""

import datetime as dt
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from raftq.cli import certificates
from raftq_cluster.observability.certificate_expiry import CertificateExpiry

DAY_S = 86_400


def write(folder: Path, days: int) -> Path:
    authority = certificates.Authority(folder, dt.datetime.now(dt.UTC))
    return authority.certify_node("n1", ["127.0.0.1"], days).cert


def test_a_certificate_that_ends_soon_is_told_once_in_the_log(tmp_path: Path) -> None:
    path = write(tmp_path, 100)
    now_s = [dt.datetime.now(dt.UTC).timestamp()]
    expiry = CertificateExpiry([path, path, tmp_path / "missing"], now_s=lambda: now_s[0])
    assert list(expiry.warnings()) == []
    assert expiry.seconds_left()[str(path)] == pytest.approx(100 * DAY_S, abs=DAY_S)
    now_s[0] += 85 * DAY_S
    with capture_logs() as lines:
        expiry.refresh()
        expiry.refresh(always=True)
    assert len(lines) == 1
    (sentence,) = expiry.warnings()
    assert sentence.startswith("the certificate n1.pem expires in ")
    now_s[0] += 25 * DAY_S
    with capture_logs() as lines:
        expiry.refresh()
        expiry.refresh()
    assert [line["event"] for line in lines] == ["certificate has expired"]
    assert list(expiry.warnings()) == ["the certificate n1.pem has expired"]


def test_a_file_that_has_not_changed_is_not_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expiry = CertificateExpiry([write(tmp_path, 100)])
    monkeypatch.delattr("raftq_cluster.observability.certificate_expiry._parse_validity")
    expiry.refresh()
    assert expiry.seconds_left()


def test_the_certificates_of_a_file_count_all_in_a_chain_and_the_last_of_authorities(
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
def test_a_short_certificate_is_told_when_a_fifth_of_its_life_is_left(
    tmp_path: Path, days: int, left: int, *, is_told: bool
) -> None:
    path = write(tmp_path, days)
    now_s = dt.datetime.now(dt.UTC).timestamp() + (days - left) * DAY_S
    assert bool(list(CertificateExpiry([path], now_s=lambda: now_s).warnings())) == is_told


def test_without_a_temporary_directory_the_log_says_that_the_expiry_is_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write(tmp_path, 100)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with capture_logs() as lines:
        CertificateExpiry([path])
    assert [line["event"] for line in lines] == ["the expiry of a certificate is unknown"]
