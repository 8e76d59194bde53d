"""The HTTP server."""

import asyncio
from collections.abc import Callable
from ssl import SSLContext

from aiohttp import web

from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.admission import AdmissionControl
from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.http.application import Application
from raftq_cluster.servers.http.connection import Connection
from raftq_cluster.servers.http.context import Context, Dialects
from raftq_cluster.servers.http.limits import Timeouts
from raftq_cluster.servers.http.responses import Responses
from raftq_cluster.servers.server import Server
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.refusals import Refusal


class HttpServer(Server):
    """Serves one node's service over HTTP.

    Args:
        authenticator: authenticates requests and gives access to the service.
        host: the address to listen on.
        port: the port to listen on; with 0 the system chooses one.
        metrics: counts requests, and is shown at ``/metrics``.
        tls: as for :class:`Server`.
        timeouts: how long the server waits for a client.
        dialects: the protocols of other queues that this server serves besides raftq's own.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        host: str,
        port: int,
        *,
        metrics: Metrics,
        tls: Callable[[], SSLContext] | None = None,
        timeouts: Timeouts | None = None,
        dialects: Dialects | None = None,
    ) -> None:
        service = authenticator.service
        loop = asyncio.get_running_loop()
        timeouts = timeouts or Timeouts()
        dialects = dialects or Dialects()
        limits = ConnectionLimits(
            service.limits.max_connections, timeouts, requires_token=not authenticator.is_open
        )
        responses = Responses(service.status().node, lambda: service.status().index)
        context = Context(
            service=service,
            authenticator=authenticator,
            responses=responses,
            limits=limits,
            metrics=metrics,
        )
        over_http2 = dialects.over_http2
        http2 = over_http2(AdmissionControl(authenticator), limits, metrics) if over_http2 else None
        application = Application(context, dialects.over_http)
        # Cancel a handler when its client disconnects. Otherwise a waiting claim could take a task for that client.
        server = web.Server(application.dispatch, handler_cancellation=True)

        def connect() -> Connection:
            return Connection(limits, service.quotas, responses, server, http2=http2, loop=loop)

        def tls_required_error() -> bytes:
            return responses.final_response(
                Refusal("bad_request", "this port speaks TLS: https://")
            )

        super().__init__(service, limits, connect, (host, port), tls, tls_required_error)
