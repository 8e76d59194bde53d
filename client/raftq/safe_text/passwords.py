"""Hide passwords and tokens: in a connection string, in a URL of nodes, and in an error that a driver has written."""

import re
from typing import Final
from urllib.parse import unquote

# The start of a URL, up to its query. Only the group, which ends at the last "@", can hold a password.
_URL: Final = re.compile(r"^[\w+]+://(.*@)?[\w.-]*(?::\d+)?(?:/[\w./-]*)?(?=\?[^@]*$|$)")
_OPTION_NAME: Final = re.compile(r"\b(?:host|port|user|password|service)=")

# Besides passwords, libpq takes OAuth secrets and SCRAM keys.
_MASKED_OPTION: Final = r"\w*(?:password|_secret|_key)"
# The places of a password in a DSN. Each group is the text before the password.
_PASSWORD_FIELD: Final = re.compile(
    rf"([?&]{_MASKED_OPTION}=)[^&]*"  # in the query of a URL
    rf"|((?<![^\s;,('\"]){_MASKED_OPTION}\s*=\s*)(?:'(?:\\.|[^'\\])*'|(?:\\.|\S)*)"  # NAME=VALUE, quoted or not
)
_PASSWORD_BEFORE_HOST: Final = re.compile(r"(//[^:/]*:).*(?=@)")  # //USER:PASSWORD@


def without_password(dsn: str) -> str:
    """Return a DSN or URL with its password masked. Validate it first: a malformed one can have a password anywhere."""
    # The field comes first, because an @ in it would make HOST:PORT look like USER:PASSWORD.
    return _PASSWORD_BEFORE_HOST.sub(r"\1***", _PASSWORD_FIELD.sub(r"\1\2***", dsn))


def without_secret(url: str) -> str:
    """Return a URL without its token, for logs."""
    return re.sub(r"(?<=://)(?:(?!://).)*@", "", url)  # up to the last "@" before the next URL


def mask_credentials(message: str, connection_string: str) -> str:
    """Replace each word of ``message`` that could come from the credentials in ``connection_string`` with ``***``.

    A driver can mistake part of a password for a host, a port or an option. So everything counts as secret, except
    the scheme, address and path of a plain URL, and the names of common options.
    """
    secret = _OPTION_NAME.sub(" ", _URL.sub(r"\1", connection_string))
    secret_words = _words(secret)
    return re.sub(
        r"\S+", lambda match: "***" if _words(match[0]) & secret_words else match[0], message
    )


def _words(text: str) -> set[str]:
    """Return the words of a text in lowercase, before and after percent-decoding, because drivers apply both."""
    return set(re.findall(r"\w+", f"{text} {unquote(text)}".lower()))
