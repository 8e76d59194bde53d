"""Reload a certificate only when the other side of a connection would accept it.

A renewal closes no connection. So a wrong certificate could go unnoticed for months, until one network interruption
locks everyone out. The node therefore keeps its previous certificate, warns, and checks the new one again at each
refresh, because it may only be early. The node takes a refused certificate in three cases:

- It is starting, and has no other.
- The previous certificate is refused too.
- The reload also removes a CA. A revocation must never be delayed.
"""

import logging
import ssl
from abc import abstractmethod
from pathlib import Path
from typing import Generic, Protocol, TypeVar

from raftq.system.pem_files import load_cas, load_certificate
from raftq.system.text_files import UnusableFileError
from raftq_cluster.config.errors import StartError
from raftq_cluster.config.files import WatchedFiles

_log = logging.getLogger(__name__)


def load_pem_files(
    context: ssl.SSLContext, prefix: str, cert: Path, key: Path, ca: Path | None = None
) -> None:
    """Load the files of the flags that begin with ``prefix``, such as "--tls-". Raises ``StartError``."""
    try:
        load_certificate(context, cert, key, prefix)
        if ca is not None:
            load_cas(context, ca, prefix)
    except UnusableFileError as error:
        raise StartError(str(error)) from error


class _Loaded(Protocol):
    @property
    def server(self) -> ssl.SSLContext:
        """The context for accepted connections."""

    def __contains__(self, context: object, /) -> bool:
        """Return whether a context is one of these."""


L = TypeVar("L", bound=_Loaded)


class WatchedCertificate(WatchedFiles, Generic[L]):
    """Base class for a certificate with its key and CAs. Raises ``StartError`` if the files cannot be loaded."""

    def __init__(self, *paths: Path) -> None:
        super().__init__(*paths)
        self.refusal = ""
        """Why the certificate in the files would be refused; "" if it would be accepted."""
        self._in_use: L | None = None
        self.load()

    @abstractmethod
    def _load_files(self) -> L:
        """Return new contexts, because a CA cannot be removed from an existing one. Raises ``StartError``."""

    @abstractmethod
    def _reason_to_refuse(self, loaded: L) -> str:
        """Return why the certificate would be refused now, or ""."""

    @property
    def in_use(self) -> L:
        """What new connections use."""
        assert self._in_use is not None
        return self._in_use

    def refresh(self, *, always: bool = False) -> None:
        """Reload the files if they have changed, and check a refused certificate again."""
        if self.refusal:
            self._choose()
            if not self.refusal:
                self._log_reload()
        super().refresh(always=always)

    def has_removed_authority(self, earlier: ssl.SSLContext) -> bool:
        """Return whether an earlier context trusts a CA that the files no longer have."""
        if earlier in self._newest:
            return False
        trusted = set(self._newest.server.get_ca_certs(binary_form=True))
        return not trusted.issuperset(earlier.get_ca_certs(binary_form=True))

    def _read(self) -> None:
        self._newest = self._load_files()
        self._choose()

    def _choose(self) -> None:
        refusal, previous = self._reason_to_refuse(self._newest), self._in_use
        if (
            refusal
            and previous is not None
            and not self._reason_to_refuse(previous)
            and not self.has_removed_authority(previous.server)
        ):
            refusal += "; the node keeps its previous certificate"
        else:
            self._in_use = self._newest
        if refusal and refusal != self.refusal:
            _log.error(f"{self.what} would be refused", extra={"why": refusal})
        self.refusal = refusal

    def _log_reload(self) -> None:
        if not self.refusal:
            super()._log_reload()
