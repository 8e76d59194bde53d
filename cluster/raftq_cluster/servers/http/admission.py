"""Admit HTTP requests with the checks of ``servers.admission``, and refuse cross-site requests.

``Application`` admits a request before its handler runs, so a client without a valid token cannot send a body.

A browser on the node's machine can reach the node, and it runs the scripts of every site that you visit. So a node
without tokens checks three headers that a script cannot set. :func:`check_host_and_origin` checks the first two:

- ``Origin`` names the site of the page. If it is sent, it must be the address under which the node was called.
- ``Host`` must be a loopback name. This applies to all clients, not only browsers. It stops two attacks:

  - A site points its own name at this machine (DNS rebinding). Its page would then pass the ``Origin`` check.
  - A page calls this machine at another address, such as ``0.0.0.0``. That would bypass the ``Sec-Fetch-Site`` check,
    because without TLS, browsers send that header only to loopback names.

- ``Sec-Fetch-Site`` must not name another site. Browsers send it also without ``Origin``, for example for an image.
  The other site could not read the response, but would learn that there is one. So the router calls
  :func:`check_fetch_site` even for ``/livez``. It exempts only the dashboard, to which other sites may link.

Source: RFC 6750; the Fetch standard; Fetch Metadata Request Headers; RFC 9110, section 7.2.
"""

import asyncio
import re
from functools import lru_cache
from typing import Final

from aiohttp import web

from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.servers.admission import AdmissionControl, RequestBody
from raftq_cluster.servers.http.connection import Connection
from raftq_cluster.service.access.authorization import UNAUTHENTICATED
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.quotas.tenants import Reservation
from raftq_cluster.service.refusals import Refusal

HEADER: Final = "Authorization"
SCHEME: Final = "Bearer"
# Matches the ``Host`` values that browsers treat as this machine. The pattern also matches an empty value. That is
# safe, because the check guards only against browsers, and a browser always sends the header.
_LOOPBACK_HOST: Final = re.compile(
    r"(?:|(?:[\w-]+\.)*localhost|127(?:\.\d+){3}|\[::1\])(?::\d+)?", re.IGNORECASE
)
_is_loopback: Final = lru_cache(maxsize=8)(_LOOPBACK_HOST.fullmatch)
# A node without tokens refuses requests whose ``Sec-Fetch-Site`` header has one of these values. "same-site" is
# included because browsers send that value for a page that comes from another port of this machine.
_OTHER_SITES: Final = ("cross-site", "same-site")


class Client:
    """The sender of one admitted request.

    Args:
        admission: the server's admission control.
        connection: the connection on which the request came.
        request: the request.
        service: the service with the permissions of the request's token.
        body_timeout_s: how long each MiB of the body may take to arrive.
    """

    __slots__ = ("_admission", "_body_timeout_s", "_connection", "_request", "service")

    def __init__(
        self,
        admission: AdmissionControl,
        connection: Connection,
        request: web.BaseRequest,
        service: ServiceApi,
        body_timeout_s: float,
    ) -> None:
        self.service = service
        self._admission = admission
        self._connection = connection
        self._request = request
        self._body_timeout_s = body_timeout_s

    @property
    def response_memory(self) -> Reservation:
        """The memory reservation for a long response. The connection releases it when the request ends."""
        return self._connection.response_memory

    def check_length(self) -> None:
        """Check the request's ``Content-Length``. If it exceeds the limit, raise a ``Refusal`` (``too_large``)."""
        self._new_body(may_be_large=True).check_size(self._request.content_length or 0)

    async def body(self, *, may_be_large: bool = False) -> bytes:
        """Return the whole body, once it is this client's turn to decode it. See ``AdmissionControl.new_body``.

        Raises:
            Refusal: ``too_large`` if the body exceeds the size limit, ``too_busy`` if the quota of request memory is
                used up, ``request_timeout`` if the body arrives too slowly, or ``unsupported_media_type`` if the
                request has a ``Content-Encoding`` other than ``identity``.
        """
        request = self._request
        buffer = self._new_body(may_be_large=may_be_large)
        if request.headers.get("content-encoding", "identity").lower() != "identity":
            raise Refusal("unsupported_media_type", "bodies must not have a Content-Encoding")
        content = request.content
        if content.is_eof():  # the common case: the body arrived with the headers
            body = content.read_nowait()
            buffer.check_size(len(body))
        else:
            body = await self._receive(buffer)
        await self._admission.wait_to_decode(self.service, body)
        return body

    def _new_body(self, *, may_be_large: bool) -> RequestBody:
        memory = self._connection.body_memory
        return self._admission.new_body(self.service, memory, may_be_large=may_be_large)

    async def _receive(self, buffer: RequestBody) -> bytes:
        """Read a body that is still arriving. If it has a ``Content-Length``, reserve its memory in advance."""
        buffer.reserve(self._request.content_length or 0)
        loop = asyncio.get_running_loop()
        new_bytes = 0
        try:
            async with asyncio.timeout(self._body_timeout_s) as timeout:
                async for chunk in self._request.content.iter_any():
                    buffer.append(chunk)
                    new_bytes += len(chunk)
                    if new_bytes >= LARGE_BYTES:
                        new_bytes = 0
                        timeout.reschedule(loop.time() + self._body_timeout_s)
        except TimeoutError:
            detail = f"the body did not arrive within {self._body_timeout_s:g} s per MiB"
            raise Refusal("request_timeout", detail) from None
        return bytes(buffer)


def bearer_token(request: web.BaseRequest) -> str:
    """Return the token in a request's ``Authorization`` header. See :func:`parse_authorization` for the errors."""
    return parse_authorization(request.headers.get(HEADER, ""))


def parse_authorization(authorization: str) -> str:
    """Return the token in the value of an ``Authorization`` header; "" if the value is empty.

    Raises:
        Refusal: ``unauthenticated`` if the header's scheme is not ``Bearer``.
    """
    scheme, _, secret = authorization.strip().partition(" ")
    if scheme and scheme.lower() != SCHEME.lower():
        raise Refusal(UNAUTHENTICATED, f"{HEADER} is not {SCHEME} TOKEN")
    return secret.strip()


def check_fetch_site(request: web.BaseRequest) -> None:
    """Refuse a request whose ``Sec-Fetch-Site`` header says that another site has caused it.

    Raises:
        Refusal: ``forbidden`` if the header is ``cross-site`` or ``same-site``.
    """
    if request.headers.get("sec-fetch-site") in _OTHER_SITES:
        raise Refusal("forbidden", "another site may not use this node, which has no tokens")


def check_host_and_origin(request: web.BaseRequest, *, any_host: bool) -> None:
    """Raise ``forbidden`` if ``Host`` is not a loopback name, or if ``Origin`` does not match ``Host``.

    ``any_host`` skips the first check. It is true with the flag ``--insecure``.
    """
    headers = request.headers
    host = headers.get("host", "")
    if not any_host and not _is_loopback(host):
        raise Refusal(
            "forbidden",
            f"this node has no tokens, and answers only to localhost, 127.0.0.1 and [::1], not to {host[:100]!r};"
            " start it with --tokens, or with --insecure if its network protects it",
        )
    origin = headers.get("origin")
    if origin is not None and origin.partition("://")[2] != host:
        raise Refusal(
            "forbidden",
            f"a page of {origin[:100]!r} may not use this node, which was called {host[:100]!r};"
            " a proxy in front of it must forward the Host header",
        )
