"""Warn when certificates of this node expire soon: in the log, in ``raftq check`` and as a metric.

Certificates that were created together also expire together, and then no node can connect to another. The warning
starts when a fifth of a certificate's life is left, or 30 days if that is less. So tools that renew certificates in
time, each day or each quarter, cause no warning.

A file can hold several certificates. In a chain, the earliest expiry counts, because all certificates must be valid. In
a CA file, the CA that signed this node's certificate counts. During a rotation the file holds both the old and the new
CA, and the old one matters until the node has a certificate from the new one. If no CA in the file signed this node's
certificate, the latest expiry counts.
"""

import re
import ssl
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, Final, NamedTuple

import structlog

from raftq_cluster.config.files import signature_of

MAX_SOON_S: Final = 30 * 86_400
SOON_DIVISOR: Final = 5  # warn when less than 1/SOON_DIVISOR of a certificate's lifetime is left
_DAY_S: Final = 86_400
_PEM: Final = re.compile("-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
# The extensions subjectKeyIdentifier and authorityKeyIdentifier in DER, up to the length byte of the identifier.
# ``ssl`` does not decode them, and the node does not depend on a package that does. A wrong match can only misplace a
# warning.
_KEY_ID: Final = re.compile(rb"\x06\x03\x55\x1d\x0e\x04.\x04(.)", re.DOTALL)
_ISSUER_KEY_ID: Final = re.compile(
    rb"\x06\x03\x55\x1d\x23\x04(?:\x82.|\x81)?.\x30(?:\x82.|\x81)?.\x80(.)", re.DOTALL
)
_log = structlog.get_logger(__name__)


class _Validity(NamedTuple):
    """The validity period of a certificate, in seconds since the epoch. Periods are ordered by their ends."""

    end_s: float
    begin_s: float

    def expires_soon(self, now_s: float) -> bool:
        """Return whether the certificate expires soon, or has expired."""
        return self.end_s - now_s < min(MAX_SOON_S, (self.end_s - self.begin_s) / SOON_DIVISOR)


class _Certificate(NamedTuple):
    """What is needed of a certificate to find its issuer. A missing key identifier is empty."""

    validity: _Validity
    subject: object
    issuer: object
    key_id: bytes
    issuer_key_id: bytes

    def is_issued_by(self, other: "_Certificate") -> bool:
        """Return whether names and key identifiers match. An old and a new CA often have the same name."""
        lacks_ids = not (self.issuer_key_id and other.key_id)
        return self.issuer == other.subject and (lacks_ids or self.issuer_key_id == other.key_id)


class CertificateExpiry:
    """The expiry dates of certificate files.

    Args:
        chains: files with the certificate of this node and its intermediate certificates.
        ca_files: files with the CA certificates that this node trusts.
        now_s: returns seconds since the epoch.
    """

    def __init__(
        self,
        chains: Iterable[Path],
        ca_files: Iterable[Path] = (),
        now_s: Callable[[], float] = time.time,
    ) -> None:
        self._chains = list(chains)
        # A file that is both counts as a chain.
        self._ca_files = [path for path in ca_files if path not in self._chains]
        self._now_s = now_s
        self._signatures: dict[Path, object] = {}
        self._certificates: dict[Path, list[_Certificate]] = {}
        # For each file, the validity that counts, and what a warning calls its certificate.
        self._validities: dict[Path, _Validity] = {}
        self._names: dict[Path, str] = {}
        # What was last logged for each file: (expiry time, whether it had expired).
        self._logged: dict[Path, tuple[float, bool]] = {}
        self.refresh()

    def refresh(self, *, always: bool = False) -> None:
        """Reload the files that have changed, or all with ``always``, and log the certificates that expire soon."""
        for path in dict.fromkeys((*self._ca_files, *self._chains)):
            signature = signature_of(path)
            if always or signature != self._signatures.get(path):
                self._signatures[path] = signature
                self._certificates[path] = _read_certificates(path)
        self._validities.clear()
        for path, certificates in self._certificates.items():
            if certificates:
                self._validities[path], self._names[path] = self._select(path, certificates)
        self._log_expiries()

    def _select(self, path: Path, certificates: list[_Certificate]) -> tuple[_Validity, str]:
        """Return the validity that counts for a file, and the name of that certificate in a warning."""
        validities = [certificate.validity for certificate in certificates]
        name = f"the certificate {path.name}"
        if path in self._chains:
            return min(validities), name
        selected = max(validities)
        for chain in self._chains:
            for certificate in self._certificates.get(chain, ()):
                issuer = _validity_of_issuer(certificate, certificates)
                if issuer is not None and issuer < selected:
                    selected, name = issuer, f"the CA in {path.name} that signed {chain.name}"
        return selected, name

    def _log_expiries(self) -> None:
        """Log each certificate once when it expires soon, and again when it has expired."""
        now_s = self._now_s()
        for path, validity in self._validities.items():
            end_s, has_expired = validity.end_s, validity.end_s < now_s
            if not validity.expires_soon(now_s) or self._logged.get(path) == (end_s, has_expired):
                continue
            self._logged[path] = end_s, has_expired
            if has_expired:
                _log.error("certificate has expired", path=str(path))
            else:
                _log.warning(
                    "certificate expires soon", path=str(path), days=self._days_left(end_s)
                )

    def seconds_left(self) -> dict[str, float]:
        """Return, for each file, the seconds until its certificate expires; negative if it has expired."""
        now_s = self._now_s()
        return {str(path): validity.end_s - now_s for path, validity in self._validities.items()}

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each certificate that expires soon or has expired."""
        now_s = self._now_s()
        for path, validity in self._validities.items():
            if validity.end_s < now_s:
                yield f"{self._names[path]} has expired"
            elif validity.expires_soon(now_s):
                yield f"{self._names[path]} expires in {self._days_left(validity.end_s)} days"

    def _days_left(self, end_s: float) -> int:
        return int((end_s - self._now_s()) // _DAY_S)


def _validity_of_issuer(certificate: _Certificate, cas: list[_Certificate]) -> _Validity | None:
    """Return the validity of the longest-lived path from a certificate through ``cas``; None if none issued it."""
    paths = []
    for ca in filter(certificate.is_issued_by, cas):
        is_root = ca.is_issued_by(ca)
        above = None if is_root else _validity_of_issuer(ca, [one for one in cas if one != ca])
        paths.append(min(ca.validity, above or ca.validity))
    return max(paths, default=None)


def _read_certificates(path: Path) -> list[_Certificate]:
    """Return the certificates in a file, or [] after an error."""
    try:
        texts = _PEM.findall(path.read_text())
    except (OSError, ValueError):  # the code that uses the file reports this
        return []
    try:
        return [_parse_certificate(text) for text in texts]
    except (OSError, ValueError, KeyError) as error:  # such as no writable temporary directory
        _log.warning("the expiry of a certificate is unknown", path=str(path), why=str(error))
        return []


def _parse_certificate(text: str) -> _Certificate:
    # Outside a connection, only this private function of the standard library parses a certificate. It needs a file.
    decode: Any = ssl._ssl._test_decode_cert  # type: ignore[attr-defined]  # noqa: SLF001
    with NamedTemporaryFile("w", suffix=".pem") as file:
        file.write(text)
        file.flush()
        fields = decode(file.name)
    end_s, begin_s = (ssl.cert_time_to_seconds(fields[name]) for name in ("notAfter", "notBefore"))
    der = ssl.PEM_cert_to_DER_cert(text)
    key_ids = _find_key_id(_KEY_ID, der), _find_key_id(_ISSUER_KEY_ID, der)
    return _Certificate(_Validity(end_s, begin_s), fields["subject"], fields["issuer"], *key_ids)


def _find_key_id(pattern: re.Pattern[bytes], der: bytes) -> bytes:
    found = pattern.search(der)
    return der[found.end() :][: ord(found[1])] if found else b""
