"""Parse node URLs: ``raftq://HOST:PORT[,HOST:PORT…]``, ``http://HOST:PORT[,…]``, and ``raftqs`` or ``https`` for TLS.

A token's secret can be before the first host: ``raftqs://SECRET@HOST``. It is removed before anything else reads the
URL, so that no error can show it. A malformed URL is never quoted, because any part of it could be a secret.
"""

import os
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftq.errors import InvalidRequest

DEFAULT_URL: Final = "raftq://127.0.0.1:7979"
URL_VARIABLE: Final = "RAFTQ_URL"
MAX_ADDRESSES: Final = 64  # a cluster has a handful of nodes; more is a mistake
_DEFAULT_PORTS: Final = {"raftq": 7979, "raftqs": 7979, "http": 7677, "https": 7677}
# "node1" or "[::1]", with an optional port: "node1:7979".
_HOST_PORT: Final = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<host>[^:\[\]]+))(?::(?P<port>[^:]*))?")
_SECRET: Final = re.compile(r"(?<=://)([^@/,]*)@")


class Address(NamedTuple):
    """The address of one node."""

    scheme: str  # raftq or http, or with TLS raftqs or https
    host: str
    port: int

    @property
    def has_tls(self) -> bool:
        """Whether connections use TLS."""
        return self.scheme in ("raftqs", "https")

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}"


def split_secret(urls: str | Sequence[str] | None) -> tuple[str, str]:
    """Return the URLs without their token, and the token. The default is ``RAFTQ_URL``, or a local node.

    Raises:
        InvalidRequest: the URLs contain different tokens.
    """
    if not (urls is None or isinstance(urls, str)):
        urls = ",".join(urls)
    text = urls or os.environ.get(URL_VARIABLE) or DEFAULT_URL
    secrets = dict.fromkeys(_SECRET.findall(text))
    if len(secrets) > 1:
        raise InvalidRequest("a client has one token; its URLs have several")
    return _SECRET.sub("", text), next(iter(secrets), "")


def parse_urls(text: str) -> list[Address]:
    """Return the addresses in ``text``, in order. :func:`split_secret` must have removed its token.

    ``raftq://a:1,b:2`` and ``raftq://a:1,raftq://b:2`` mean the same. IPv6 hosts are written in brackets.

    Raises:
        InvalidRequest: an address is malformed, the schemes differ, or there are too many addresses.
    """
    addresses: list[Address] = []
    scheme = ""
    for part in text.split(","):
        head, separator, rest = part.strip().partition("://")
        if separator:
            scheme = head
        address = _parse_address(scheme, (rest if separator else head).rstrip("/"))
        if address not in addresses:
            addresses.append(address)
    if len({address.scheme for address in addresses}) > 1:
        raise _invalid_url("all addresses must have the same scheme")
    if len(addresses) > MAX_ADDRESSES:
        raise _invalid_url(f"more than {MAX_ADDRESSES} addresses")
    return addresses


def _parse_address(scheme: str, host_port: str) -> Address:
    if scheme not in _DEFAULT_PORTS:
        raise _invalid_url("it must begin with raftq://, raftqs://, http:// or https://")
    if "@" in host_port:
        raise _invalid_url("a token goes before the first host, and an address is HOST:PORT")
    if "/" in host_port:
        raise _invalid_url("an address is HOST:PORT, without a path")
    match = _HOST_PORT.fullmatch(host_port)
    host, port = (match["ipv6"] or match["host"], match["port"]) if match else ("", "")
    if not host or any(char in " ?#" or not char.isprintable() for char in host):
        raise _invalid_url("an address is HOST:PORT")
    if not port:
        return Address(scheme, host, _DEFAULT_PORTS[scheme])
    if not (port.isascii() and port.isdigit() and 0 < int(port) < 2**16):
        raise _invalid_url("what follows HOST: is not a valid port")
    return Address(scheme, host, int(port))


def _invalid_url(reason: str) -> InvalidRequest:
    return InvalidRequest(f"the raftq URL is not valid: {reason}")
