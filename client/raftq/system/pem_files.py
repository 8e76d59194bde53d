"""Load certificates, keys and CAs from PEM files, for nodes and clients.

Each file is checked before OpenSSL reads it, for three reasons. OpenSSL skips text that it does not recognize, so a CA
that was appended with an indentation would be lost without an error. Its errors name neither the file nor the cause.
And it prompts for the passphrase of an encrypted key, which would block the event loop.

An error begins with the name of the setting: ``prefix``, such as "--tls-", and then "cert", "key" or "ca".
"""

import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Literal, NoReturn

from raftq.system.text_files import UnusableFileError, read_text

# A block as OpenSSL recognizes it. RFC 7468 allows any text between blocks.
_BLOCK: Final = re.compile(
    r"^-----BEGIN ([A-Z0-9 ]+)-----[ \t\r]*\n(?:(?!-----).*\n)*-----END \1-----[ \t\r]*$",
    re.MULTILINE,
)
_MARKER: Final = re.compile(r"(BEGIN|END) (\w+ )?(CERTIFICATE|PRIVATE KEY|PKCS7)")


def read_pem(path: Path, content: Literal["certificate", "private key"]) -> bytes:
    """Return a PEM file that has at least one block with ``content``.

    Raises:
        UnusableFileError: the file cannot be read, lacks such a block, or has one that OpenSSL would skip.
    """
    # Opening a pipe can block, and OpenSSL could not read it a second time.
    with suppress(OSError):  # ``read_text`` reports it
        if path.is_fifo():
            raise UnusableFileError(f"{path} is a pipe, and must be a file")
    text = read_text(path)
    skipped = _BLOCK.sub(lambda block: "\n" * block[0].count("\n"), text)
    if marker := _MARKER.search(skipped):
        line = skipped.count("\n", 0, marker.start()) + 1
        raise UnusableFileError(
            f"{path}, line {line}: each BEGIN and END marker needs a line of its own, which ends with LF or CRLF and"
            " has no indentation or byte order mark, and each BEGIN needs its END"
        )
    labels = _BLOCK.findall(text)
    if "PKCS7" in labels:
        raise UnusableFileError(f"{path} holds PKCS #7: convert it with openssl pkcs7 -print_certs")
    if not any(label.endswith(content.upper()) for label in labels):
        raise UnusableFileError(f"{path} holds no {content} in PEM")
    return text.encode()


def load_certificate(context: ssl.SSLContext, cert: Path, key: Path, prefix: str = "") -> None:
    """Load a certificate chain and its key, which can be in one file. Raises ``UnusableFileError``."""

    def refuse_passphrase() -> NoReturn:
        raise UnusableFileError(f"{key} is encrypted, and raftq cannot prompt for a passphrase")

    with _errors_of(f"{prefix}cert", cert):
        read_pem(cert, "certificate")
    with _errors_of(f"{prefix}key", key):
        read_pem(key, "private key")
    try:
        context.load_cert_chain(cert, key, password=refuse_passphrase)
    except UnusableFileError as error:
        raise UnusableFileError(f"{prefix}key: {error}") from None
    except OSError as error:
        if getattr(error, "reason", "") == "KEY_VALUES_MISMATCH":
            why = f"{prefix}key: {key} is not the key of the first certificate in {cert}"
        else:
            why = f"{prefix}cert, {prefix}key: {cert} and {key} cannot be used: {error}"
        raise UnusableFileError(why) from error


def load_cas(context: ssl.SSLContext, ca: Path, prefix: str = "") -> None:
    """Trust all certificates in a file. Raises ``UnusableFileError``."""
    with _errors_of(f"{prefix}ca", ca):
        read_pem(ca, "certificate")
        context.load_verify_locations(ca)


def client_context(ca: str) -> ssl.SSLContext:
    """Return a context that trusts the file ``ca``, or the system's CAs if it is "". Raises ``UnusableFileError``."""
    if not ca:
        return ssl.create_default_context()
    with _errors_of("ca", Path(ca)):
        read_pem(Path(ca), "certificate")
        return ssl.create_default_context(cafile=ca)


@contextmanager
def _errors_of(setting: str, path: Path) -> Iterator[None]:
    """Name the setting and the file in any error of the block."""
    try:
        yield
    except UnusableFileError as error:
        raise UnusableFileError(f"{setting}: {error}") from None
    except OSError as error:
        raise UnusableFileError(f"{setting}: {path} cannot be used: {error}") from error
