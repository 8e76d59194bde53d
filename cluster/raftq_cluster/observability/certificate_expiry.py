"""Warn when certificates of this node expire soon: in the log, in ``raftq check`` and as a metric.

Certificates that were created together also expire together, and then no node can connect to another. *Soon* is when a
fifth of a certificate's life is left, or 30 days if that is less. So tools that renew certificates in time, each day or
each quarter, cause no warning.

A file can hold several certificates. In a chain, the earliest expiry counts, because all certificates must be valid. In
a CA file, the latest expiry counts, because the file holds both the old and the new CA during a rotation.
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

SOON_S_MAX: Final = 30 * 86_400
SOON_DIVISOR: Final = 5  # warn when less than 1/SOON_DIVISOR of a certificate's lifetime is left
_DAY_S: Final = 86_400
_PEM: Final = re.compile("-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
_log = structlog.get_logger(__name__)


class _Validity(NamedTuple):
    """The validity period of a certificate, in seconds since the epoch. Periods are ordered by their ends."""

    end_s: float
    begin_s: float

    def expires_soon(self, now_s: float) -> bool:
        """Return whether the certificate expires soon, or has expired."""
        return self.end_s - now_s < min(SOON_S_MAX, (self.end_s - self.begin_s) / SOON_DIVISOR)


class CertificateExpiry:
    """The expiry dates of certificate files.

    Args:
        chains: files with the certificate of this node and its intermediate certificates.
        authorities: files with the CA certificates that this node trusts.
        now_s: returns seconds since the epoch.
    """

    def __init__(
        self,
        chains: Iterable[Path],
        authorities: Iterable[Path] = (),
        now_s: Callable[[], float] = time.time,
    ) -> None:
        # For each file, the function that picks the certificate whose expiry counts.
        self._selectors: dict[Path, Callable[[list[_Validity]], _Validity]] = {}
        self._selectors |= dict.fromkeys(authorities, max)
        self._selectors |= dict.fromkeys(chains, min)  # a file that is both counts as a chain
        self._now_s = now_s
        self._signatures: dict[Path, object] = {}
        self._validities: dict[Path, _Validity] = {}
        # What was last logged for each file: (expiry time, whether it had expired).
        self._logged: dict[Path, tuple[float, bool]] = {}
        self.refresh()

    def refresh(self, *, always: bool = False) -> None:
        """Reload the files that have changed, or all with ``always``, and log the certificates that expire soon."""
        for path, select in self._selectors.items():
            signature = signature_of(path)
            if always or signature != self._signatures.get(path):
                self._signatures[path] = signature
                self._validities.pop(path, None)
                if validities := _read_validities(path):
                    self._validities[path] = select(validities)
        self._log_expiries()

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
                yield f"the certificate {path.name} has expired"
            elif validity.expires_soon(now_s):
                yield f"the certificate {path.name} expires in {self._days_left(validity.end_s)} days"

    def _days_left(self, end_s: float) -> int:
        return int((end_s - self._now_s()) // _DAY_S)


def _read_validities(path: Path) -> list[_Validity]:
    """Return the validity periods of a file's certificates, or [] after an error."""
    try:
        texts = _PEM.findall(path.read_text())
    except (OSError, ValueError):  # the code that uses the file reports this
        return []
    try:
        return [_parse_validity(text) for text in texts]
    except (OSError, ValueError, KeyError) as error:  # such as no writable temporary directory
        _log.warning("the expiry of a certificate is unknown", path=str(path), why=str(error))
        return []


def _parse_validity(text: str) -> _Validity:
    # Outside a connection, only this private function of the standard library parses a certificate. It needs a file.
    decode: Any = ssl._ssl._test_decode_cert  # type: ignore[attr-defined]  # noqa: SLF001
    with NamedTemporaryFile("w", suffix=".pem") as file:
        file.write(text)
        file.flush()
        fields = decode(file.name)
    end_s, begin_s = (ssl.cert_time_to_seconds(fields[name]) for name in ("notAfter", "notBefore"))
    return _Validity(end_s, begin_s)
