"""Types for HTTP request handlers: the shared context, routes and dialects.

A *dialect* implements the protocol of another queue system by adding routes to the server. Only raftq's own handlers
get the :class:`Context`. A dialect's handlers can call the service only through the ``Client`` that they get with each
request.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from aiohttp import web

from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.admission import AdmissionControl
from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.http.admission import Client, bearer_token
from raftq_cluster.servers.http.batching import OperationBatcher
from raftq_cluster.servers.http.limits import Timeouts
from raftq_cluster.servers.http.responses import Responses
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service


@dataclass(frozen=True, kw_only=True, slots=True)
class Context:
    """The objects that all request handlers of one HTTP server share."""

    service: Service
    authenticator: Authenticator
    responses: Responses
    limits: ConnectionLimits[Timeouts]
    metrics: Metrics
    operations: OperationBatcher = field(default_factory=OperationBatcher)


Handler: TypeAlias = Callable[[web.BaseRequest, Client], Awaitable[web.StreamResponse]]
RefusalResponse: TypeAlias = Callable[[web.BaseRequest, Refusal], web.StreamResponse]


class Route(NamedTuple):
    """The handler for one method and path. It is called only for requests that pass admission control."""

    method: str  # or "*" for all methods
    path: str  # in aiohttp's syntax
    handler: Handler
    refusal_response: RefusalResponse | None = None
    """Builds the error response if admission or the handler raises ``Refusal``. The default is a problem document."""
    secret_of: Callable[[web.BaseRequest], str] = bearer_token
    """Returns the request's token, or raises ``Refusal``. It is not called on a node without tokens."""
    is_public: bool = False
    """Whether the route needs no token. The handler then gets a ``Client`` whose service refuses every call."""
    parameter: str = ""
    """For a route that shares its path with the dashboard: only requests with this query parameter use the route."""


class Dialect(NamedTuple):
    """The routes that implement another queue system's protocol over HTTP/1.1.

    The tests of permissions and quotas identify a dialect by its ``name``.
    """

    name: str
    routes: Callable[[Responses], Iterable[Route]]


Http2Factory: TypeAlias = Callable[
    [AdmissionControl, ConnectionLimits[Timeouts], Metrics], Callable[[], asyncio.Protocol]
]
"""A function that returns the protocol factory for HTTP/2 connections.

That protocol factory raises ImportError if an optional dependency is missing.
"""


class Dialects(NamedTuple):
    """The protocols of other queue systems. The server supports them in addition to raftq's own API."""

    over_http: tuple[Dialect, ...] = ()
    over_http2: Http2Factory | None = None
