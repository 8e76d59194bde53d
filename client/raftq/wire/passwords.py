"""Mask passwords in the errors of database drivers, which can quote any part of a connection string."""

import re
from typing import Final
from urllib.parse import unquote

# The start of a URL, up to its query. Only the group, which ends at the last "@", can hold a password.
_URL: Final = re.compile(r"^[\w+]+://(.*@)?[\w.-]*(?::\d+)?(?:/[\w./-]*)?(?=\?[^@]*$|$)")
_OPTION_NAME: Final = re.compile(r"\b(?:host|port|user|password|service)=")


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
