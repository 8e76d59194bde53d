"""The client's token and certificate, and the CA that it trusts.

Missing values are read from environment variables. The token never appears in a ``repr`` or an error message. See
``docs/security.md``.
"""

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from raftq.errors import InvalidRequest
from raftq.system.text_files import UnusableFileError, read_text
from raftq.wire.tokens import MAX_SECRET_CHARS, PREFIX

TOKEN_VARIABLE: Final = "RAFTQ_TOKEN"  # noqa: S105 - the name of a variable
TOKEN_FILE_VARIABLE: Final = "RAFTQ_TOKEN_FILE"  # noqa: S105 - the name of a variable
CA_VARIABLE: Final = "RAFTQ_CA"
CERT_VARIABLE: Final = "RAFTQ_CERT"
KEY_VARIABLE: Final = "RAFTQ_KEY"


@dataclass(frozen=True, kw_only=True, slots=True)
class Credentials:
    """A token and certificate files. A client fills empty fields from their environment variables.

    ``token`` or ``token_file`` overrides the environment's token. With ``cert``, the environment's key is ignored.

    Args:
        token: the secret; ``RAFTQ_TOKEN``. It can also be in the URL: ``raftqs://TOKEN@HOST``.
        token_file: a file with the secret, read again if a node refuses the token; ``RAFTQ_TOKEN_FILE``.
        ca: PEM file of the CA that signs the nodes' certificates; ``RAFTQ_CA``. By default the client
            uses the system trust store.
        cert: PEM file of this client's certificate, if the nodes require one; ``RAFTQ_CERT``.
        key: PEM file of its private key, not encrypted; ``RAFTQ_KEY``. The key can also be in ``cert``.
    """

    token: str = field(default="", repr=False)
    token_file: str = ""
    ca: str = ""
    cert: str = ""
    key: str = ""


def with_defaults(credentials: Credentials, url_secret: str = "") -> Credentials:
    """Return a copy whose empty fields are filled in: first from the URL's token, then from the environment."""
    getenv = os.environ.get
    token, token_file = _token_or_file(credentials, url_secret)
    # The key in the environment belongs to the certificate there, not to one that the program has passed.
    default_key = "" if credentials.cert else getenv(KEY_VARIABLE, "")
    return Credentials(
        token=token,
        token_file=token_file,
        ca=credentials.ca or getenv(CA_VARIABLE, ""),
        cert=credentials.cert or getenv(CERT_VARIABLE, ""),
        key=credentials.key or default_key,
    )


def _token_or_file(credentials: Credentials, url_secret: str) -> tuple[str, str]:
    """Return ``token`` and ``token_file`` from the first source that has either of them."""
    if credentials.token or credentials.token_file:
        return credentials.token, credentials.token_file
    if token := url_secret or os.environ.get(TOKEN_VARIABLE, ""):
        return token, ""
    return "", os.environ.get(TOKEN_FILE_VARIABLE, "")


def secret_of(credentials: Credentials) -> str:
    """Return the token, or "" if there is none. A token file is read again at every call.

    Raises:
        InvalidRequest: the token file is unreadable or empty, or the token is malformed.
    """
    secret = credentials.token
    if not secret and credentials.token_file:
        try:
            secret = read_text(Path(credentials.token_file)).strip()
        except UnusableFileError as error:
            if str(credentials.token_file).startswith(PREFIX):
                message = "the token file cannot be read, and its name looks like a token"
                raise InvalidRequest(message) from None
            raise InvalidRequest(f"the token file {error}") from None
        if not secret:
            raise InvalidRequest(f"the token file {credentials.token_file} is empty")
    is_plain = secret.isascii() and secret.isprintable() and " " not in secret
    if secret and not (is_plain and len(secret) <= MAX_SECRET_CHARS):
        raise InvalidRequest(
            f"a token must be at most {MAX_SECRET_CHARS} printable characters without a space"
        )
    return secret
