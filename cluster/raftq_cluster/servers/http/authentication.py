"""Authenticate a request by its ``Authorization`` header, and refuse cross-site requests.

This happens before the body is read, so that a client without a valid token cannot send one.

A browser on the node's machine can reach the node, and it runs the scripts of every site that you visit. So a node
without tokens checks three headers that a script cannot set. :func:`authenticate` checks the first two:

- ``Origin`` names the site of the page. If it is sent, it must be the address under which the node was called.
- ``Host`` must not be a public domain name. A site can point its own name at this machine (DNS rebinding), and its page
  would then have the right ``Origin``. This check refuses all clients, not only browsers.
- ``Sec-Fetch-Site`` must not name another site. Browsers send it also without ``Origin``, for example for an image.
  The other site could not read the response, but would learn that there is one. So the router calls
  :func:`check_fetch_site` even for ``/livez``. It exempts only the dashboard, to which other sites may link.

Source: RFC 6750; the Fetch standard; Fetch Metadata Request Headers; RFC 9110, section 7.2.
"""

from functools import lru_cache
from typing import Final

from aiohttp import web

from raftq_cluster.servers.http.connection import connection_of
from raftq_cluster.servers.http.context import Context
from raftq_cluster.service.access.authentication import UNAUTHENTICATED, Authenticator
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal

HEADER: Final = "Authorization"
SCHEME: Final = "Bearer"
_HOST_CACHE_SIZE: Final = 64
# "same-site" is refused too, because browsers treat another port of this machine as the same site.
_OTHER_SITES: Final = ("cross-site", "same-site")


def authenticate(context: Context, request: web.BaseRequest) -> ServiceApi:
    """Return the service with the permissions of the request's token, and count the connection against its quota.

    Raises:
        Refusal: ``unauthenticated``; ``too_busy`` if the token has too many connections; ``forbidden`` if the node has
            no tokens, and ``Host`` or ``Origin`` is wrong.
    """
    authenticator = context.authenticator
    if authenticator.is_open:  # the node has no tokens
        _check_host_and_origin(request, any_host=authenticator.any_host)
        return authenticator.without_token
    service = service_of_token(authenticator, request.headers.get(HEADER, ""))
    connection_of(request).assign_tenant(service.tenant)
    return service


def service_of_token(authenticator: Authenticator, authorization: str) -> ServiceApi:
    """Return the service with the permissions of the token in an ``Authorization`` header.

    Raises:
        Refusal: ``unauthenticated``.
    """
    scheme, _, secret = authorization.strip().partition(" ")
    if scheme and scheme.lower() != SCHEME.lower():
        raise Refusal(UNAUTHENTICATED, f"{HEADER} is not {SCHEME} TOKEN")
    return authenticator.admit(secret.strip()).service


def check_fetch_site(request: web.BaseRequest) -> None:
    """Refuse a request whose ``Sec-Fetch-Site`` header says that another site has caused it.

    Raises:
        Refusal: ``forbidden``.
    """
    if request.headers.get("Sec-Fetch-Site") in _OTHER_SITES:
        raise Refusal("forbidden", "another site may not use this node, which has no tokens")


def _check_host_and_origin(request: web.BaseRequest, *, any_host: bool) -> None:
    """Raise ``forbidden`` if one of the two headers is wrong. ``any_host`` is true with the flag ``--insecure``."""
    headers = request.headers
    host = headers.get("Host", "")
    if not any_host and _may_be_public_domain(host):
        raise Refusal(
            "forbidden",
            f"this node has no tokens, and answers to IP addresses and localhost, not to {host[:100]!r};"
            " start it with --tokens, or with --insecure if its network protects it",
        )
    origin = headers.get("Origin")
    if origin is not None and origin.partition("://")[2] != host:
        raise Refusal(
            "forbidden",
            f"a page of {origin[:100]!r} may not use this node, which was called {host[:100]!r};"
            " a proxy in front of it must forward the Host header",
        )


@lru_cache(maxsize=_HOST_CACHE_SIZE)
def _may_be_public_domain(host: str) -> bool:
    """Return whether ``host`` is a name with a dot, other than an IP address or a name below ``localhost``."""
    name = host.partition(":")[0].lower()
    is_ipv6 = host.startswith("[")
    is_ipv4 = not name.strip("0123456789.")
    return "." in name and not (is_ipv4 or is_ipv6 or name.endswith(".localhost"))
