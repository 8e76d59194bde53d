"""The objects that every handler needs, and the types with which a dialect adds its own handlers to the server."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from aiohttp import web

from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.http.batching import OperationBatcher
from raftq_cluster.servers.http.limits import Timeouts
from raftq_cluster.servers.http.requests import BodyReader
from raftq_cluster.servers.http.responses import Responses
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.service import Service


@dataclass(frozen=True, kw_only=True, slots=True)
class Context:
    """The service and the parts of one HTTP server."""

    service: Service
    authenticator: Authenticator
    responses: Responses
    bodies: BodyReader
    limits: ConnectionLimits[Timeouts]
    metrics: Metrics
    operations: OperationBatcher = field(default_factory=OperationBatcher)


Handler: TypeAlias = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
RoutesFactory: TypeAlias = Callable[[Context], Iterable[tuple[str, str, Handler]]]
"""A function that returns the routes of a dialect, as ``(method, path, handler)``."""
Http2Factory: TypeAlias = Callable[[Context], Callable[[], asyncio.Protocol]]
"""A function that returns the protocol factory for HTTP/2 connections.

That protocol factory raises ImportError if an optional dependency is missing.
"""


class Dialects(NamedTuple):
    """The protocols of other queues that a server serves besides raftq's own."""

    over_http: tuple[RoutesFactory, ...] = ()
    over_http2: Http2Factory | None = None
