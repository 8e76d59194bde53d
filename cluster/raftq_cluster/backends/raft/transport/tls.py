"""Mutual TLS between members, and the node id in a certificate.

A certificate names its node in a subject alternative name ``URI:raftq:node:NAME``. The common name is not enough,
because a company's CA also signs certificates for other services and for people, with arbitrary common names. Host
names are not checked, because a node can move to another host.
"""

import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq_cluster.config import StartError
from raftq_cluster.config.files import WatchedFiles

_URI_PREFIX: Final = "raftq:node:"


class PeerTls(NamedTuple):
    """PEM files: this node's certificate and key, and the CA that signs the certificates of all members."""

    cert: Path
    key: Path
    ca: Path


class TlsContexts(WatchedFiles):
    """TLS settings for both sides of a connection. If a file has changed, new connections use its new content."""

    what = "peer certificate"
    server: ssl.SSLContext
    client: ssl.SSLContext

    def __init__(self, files: PeerTls) -> None:
        super().__init__(*files)
        self._files = files
        self.load()

    def _read(self) -> None:
        # Create new contexts, because a CA cannot be removed from an existing context.
        self.server, self.client = (
            self._context(ssl.PROTOCOL_TLS_SERVER),
            self._context(ssl.PROTOCOL_TLS_CLIENT),
        )

    def has_removed_authority(self, earlier: ssl.SSLContext) -> bool:
        """Return whether an earlier context trusts a CA that the current files do not have."""
        if earlier in (self.server, self.client):
            return False
        trusted = set(self.server.get_ca_certs(binary_form=True))
        return not trusted.issuperset(earlier.get_ca_certs(binary_form=True))

    def _context(self, protocol: int) -> ssl.SSLContext:
        files = self._files
        context = ssl.SSLContext(protocol)
        # The node id in the certificate is checked instead of the host name (see ``node_id_of``).
        context.check_hostname = False
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(files.cert, files.key)
        except OSError as error:
            raise StartError(
                f"--peer-cert, --peer-key: {files.cert} and {files.key} cannot be used: {error}"
            ) from error
        try:
            context.load_verify_locations(files.ca)
        except OSError as error:
            raise StartError(f"--peer-ca: {files.ca} cannot be used: {error}") from error
        return context


def node_id_of(certificate: Mapping[str, Any]) -> str:
    """Return the node id in a verified certificate (a result of ``getpeercert``), or "" if it has none."""
    uris = [str(value) for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    return next((uri.removeprefix(_URI_PREFIX) for uri in uris if uri.startswith(_URI_PREFIX)), "")
