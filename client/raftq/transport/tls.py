"""Create the client's TLS contexts, and turn TLS failures into readable errors."""

import ssl
from pathlib import Path
from typing import Final

from raftq.errors import InvalidRequest, ProtocolError, RaftqError, UntrustedCertificate
from raftq.system.pem_files import client_context, load_certificate
from raftq.system.text_files import UnusableFileError
from raftq.transport.credentials import Credentials

# The reasons that OpenSSL reports if the peer does not speak TLS; which one depends on the peer's first bytes.
_NO_TLS: Final = frozenset(
    (
        "WRONG_VERSION_NUMBER",
        "HTTP_REQUEST",
        "UNKNOWN_PROTOCOL",
        "PACKET_LENGTH_TOO_LONG",
        "RECORD_LAYER_FAILURE",
        "UNEXPECTED_MESSAGE",
    )
)
_SCHEMES_WITHOUT_TLS: Final = {"raftqs": "raftq", "https": "http"}
_CLIENT_CERTIFICATE_HINT: Final = (
    " (if the node requires a client certificate, set RAFTQ_CERT and RAFTQ_KEY)"
)
# OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH.
_NAME_MISMATCH_CODES: Final = frozenset((62, 64))


class TlsContexts:
    """TLS contexts for a client's certificate files. If a file has changed, new connections use its new content."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._file_signatures: object = None
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection. It is cached until a certificate file changes.

        Raises:
            InvalidRequest: a file cannot be used.
        """
        signatures = [_file_signature(path) for path in self._files() if path]
        if self._context is None or signatures != self._file_signatures:
            self._context = _create_context(self._credentials)
            self._file_signatures = signatures
        return self._context

    def client_certificate_hint(self) -> str:
        """Return text to append to the error of a connection that closed without a reply; "" with a certificate."""
        return "" if self._credentials.cert else _CLIENT_CERTIFICATE_HINT

    def _files(self) -> tuple[str, str, str]:
        return self._credentials.ca, self._credentials.cert, self._credentials.key


def explain_tls_error(error: BaseException, address: str) -> RaftqError | None:
    """Return a readable exception for a TLS failure, or None if ``error`` is not a recognized TLS failure."""
    for cause in _causes(error):
        # aiohttp's wrapper has this class too, but no ``verify_code``. The original error follows among the causes.
        if isinstance(cause, ssl.SSLCertVerificationError) and hasattr(cause, "verify_code"):
            return UntrustedCertificate(f"{address}: {_describe_verify_error(cause)}")
        reason = getattr(cause, "reason", None)
        if not isinstance(cause, ssl.SSLError) or not isinstance(reason, str):
            continue
        if reason in _NO_TLS:
            scheme = address.partition("://")[0]
            plain = _SCHEMES_WITHOUT_TLS.get(scheme, scheme)
            return ProtocolError(f"{address}: the server does not speak TLS (try {plain}://)")
        if "CERTIFICATE" in reason or "UNKNOWN_CA" in reason:
            return UntrustedCertificate(
                f"{address}: the node wants a certificate that it trusts from this client, with its"
                f" key ({reason.lower().replace('_', ' ')})"
            )
    return None


def _causes(error: BaseException) -> list[BaseException]:
    """Return an error and all its causes, including those that aiohttp keeps in attributes."""
    causes: list[BaseException] = []
    stack: list[BaseException | None] = [error]
    while stack:
        cause = stack.pop()
        if cause is None or cause in causes:
            continue
        causes.append(cause)
        stack += [cause.__cause__, getattr(cause, "certificate_error", None)]
        stack.append(getattr(cause, "os_error", None))
    return causes


def _describe_verify_error(error: ssl.SSLCertVerificationError) -> str:
    if error.verify_code in _NAME_MISMATCH_CODES:
        return f"its certificate is for another name: {error.verify_message}"
    return f"its certificate is not trusted: {error.verify_message}"


def _create_context(credentials: Credentials) -> ssl.SSLContext:
    cert, key = credentials.cert, credentials.key
    if key and not cert:
        raise InvalidRequest(f"the key {key} was given without its certificate")
    try:
        context = client_context(credentials.ca)
        if cert:
            load_certificate(context, Path(cert), Path(key or cert))
    except UnusableFileError as error:
        raise InvalidRequest(str(error)) from None
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def _file_signature(path: str) -> object:
    """Return a value that changes whenever the file does, or None if the file is missing."""
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
