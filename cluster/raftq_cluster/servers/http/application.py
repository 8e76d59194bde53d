"""Bind the route table to handlers, and dispatch each request to the handler for its path.

A handler parses the request, calls the service and writes the response. ``Application.dispatch`` turns all errors into
responses and counts requests. Unknown paths and methods have handlers too, so that aiohttp never writes a response of
its own.
"""

import asyncio
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple, cast

from aiohttp import web

from raftq.wire.events import EventsRequest
from raftq_cluster.servers.http import dashboard
from raftq_cluster.servers.http.authentication import authenticate, check_fetch_site
from raftq_cluster.servers.http.batching import MAX_BATCHED_BODY_BYTES
from raftq_cluster.servers.http.connection import connection_of
from raftq_cluster.servers.http.context import Context, Handler, RoutesFactory
from raftq_cluster.servers.http.events import stream_events, wants_stream
from raftq_cluster.servers.http.listings import send_listing
from raftq_cluster.servers.http.operator_endpoints import HANDLERS
from raftq_cluster.servers.http.requests import (
    KEY_FIELD,
    document_fields,
    path_segments,
    problem_format,
    query_parameters,
    read_document,
    read_flags,
    read_query,
    require_format,
    require_response_format,
    take_key_header,
    unknown_parameter,
)
from raftq_cluster.servers.http.routes import ROUTES, OperatorRoute, VerbRoute
from raftq_cluster.service.refusals import INTERNAL, Refusal
from raftq_cluster.service.verbs import VERBS, OperationVerb, call

# A larger body can take milliseconds to process, so its request is scheduled round-robin with other clients'.
LARGE_BODY_BYTES: Final = 32 * 1024
# How often a request checks whether it can respond, while its token has too many unread responses.
UNREAD_POLL_S: Final = 0.05
_LOG: Final = logging.getLogger(__name__)
_CATCH_ALL: Final = "/{rest:(?s:.*)}"  # matches every path, even one with line feeds
_NO_ROUTE_LABEL: Final = "unmatched"


class _Endpoint(NamedTuple):
    """The handler for one method and path."""

    handler: Handler
    label: str  # the route's label in the metrics
    has_unlimited_body: bool = False  # whether it accepts bodies of any length
    is_dashboard: bool = False  # whether it is part of the dashboard, to which other sites may link


class Application:
    """Routes requests to their endpoints. ``dispatch`` is the handler of a ``web.Server``.

    aiohttp's own ``web.Application`` would take another 10 µs for each request.
    """

    def __init__(self, context: Context, dialects: Iterable[RoutesFactory] = ()) -> None:
        self._context = context
        self._router = web.UrlDispatcher()
        self._by_route: dict[web.AbstractRoute, _Endpoint] = {}
        # fast lookup for paths without variables
        self._by_path: dict[tuple[str, str], _Endpoint] = {}
        self._bind_own_routes()
        for dialect in dialects:
            for method, path, handler in dialect(context):
                self._bind(method, path, handler)
        for method, path, handler in dashboard.handlers(context):
            self._bind(method, path, handler, is_dashboard=True)
        self._bind("*", _CATCH_ALL, _not_found)
        self._router.freeze()

    def _bind_own_routes(self) -> None:
        """Bind the route table. Each of its paths also gets a handler for all other methods."""
        methods: dict[str, list[str]] = {}  # by path, for the header ``Allow``
        for route in ROUTES:
            path = route.path.replace("{id}", "{id:[^/]+}")  # an id can contain braces too
            # Only an import has an unlimited body.
            has_unlimited_body = isinstance(route, OperatorRoute) and bool(route.body_type)
            handler = _handler(self._context, route)
            for method in _methods(route):
                methods.setdefault(path, []).append(method)
                self._bind(method, path, handler, has_unlimited_body=has_unlimited_body)
        for path, allowed in methods.items():
            self._bind("*", path, _other_methods_handler(self._context, [*allowed, "OPTIONS"]))

    def _bind(
        self,
        method: str,
        path: str,
        handler: Handler,
        *,
        has_unlimited_body: bool = False,
        is_dashboard: bool = False,
    ) -> None:
        route = self._router.add_route(method, path, handler)
        address = "" if route.resource is None else route.resource.canonical
        # All catch-all routes, including those of the dialects, share one label.
        label = _NO_ROUTE_LABEL if address.endswith("{rest}") else f"{method} {address}"
        self._by_route[route] = _Endpoint(handler, label, has_unlimited_body, is_dashboard)
        if "{" not in path:
            self._by_path[method, path] = self._by_route[route]

    async def dispatch(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request, and turn every error into a response."""
        context, connection = self._context, connection_of(request)
        connection.request_started(request.content)
        started_s = time.perf_counter()
        endpoint = self._by_path.get((request.method, request.rel_url.raw_path))
        if endpoint is None:
            # The router looks only at the method and the URL.
            match = await self._router.resolve(cast("web.Request", request))
            endpoint = self._by_route.get(match.route, _NO_ROUTE)
        try:
            # Without tokens, nothing else blocks cross-site requests; see ``authentication``.
            if context.authenticator.is_open and not endpoint.is_dashboard:
                check_fetch_site(request)
            if "Expect" in request.headers:
                await self._send_continue(request, endpoint)
            response = await endpoint.handler(request)
        except (asyncio.CancelledError, ConnectionError):
            raise  # the client has disconnected, or the drain timeout has expired
        except Exception as error:  # noqa: BLE001 - every exception becomes a response here
            response = context.responses.problem(_refusal_of(error), problem_format(request))
            if isinstance(error, web.RequestPayloadError):
                response.force_close()  # the start of the next request is unknown
        connection.request_ended()
        if context.limits.is_draining:
            response.force_close()
        context.metrics.request(endpoint.label, response.status, time.perf_counter() - started_s)
        return response

    async def _send_continue(self, request: web.BaseRequest, endpoint: _Endpoint) -> None:
        """Send ``100 Continue``, unless the request will be refused because it is too large or not authenticated."""
        wanted = request.headers["Expect"].lower() == "100-continue"
        fits = endpoint.has_unlimited_body or self._context.bodies.length_is_allowed(request)
        if wanted and fits:
            with suppress(Refusal):  # the handler reports it
                authenticate(self._context, request)
                await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")


def _methods(route: VerbRoute | OperatorRoute) -> tuple[str, ...]:
    return ("GET", "HEAD") if route.method == "GET" else (route.method,)


def _handler(context: Context, route: VerbRoute | OperatorRoute) -> Handler:
    if isinstance(route, OperatorRoute):
        return _operator_handler(context, route)
    if route.takes_body:
        return _body_handler(context, route)
    return _query_handler(context, route)


def _body_handler(context: Context, route: VerbRoute) -> Handler:
    """Make the handler of a verb whose document is the request's body.

    A request reaches the service in one of three ways:

    - A small operation joins a batch with the operations of other requests (``batching``).
    - A large request is queued round-robin by token, so that one client cannot keep the event loop busy.
    - All other requests, and any request that may wait, call the service directly.
    """
    verb = VERBS[route.verb]
    quotas = context.service.quotas
    has_key = KEY_FIELD in document_fields(verb.request)
    # Claims are not batched, because outside a batch a claim that finds nothing needs no log entry.
    batched_verb = verb if isinstance(verb, OperationVerb) and verb.name != "claim" else None

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        service = authenticate(context, request)
        fmt = require_format(request)
        response_fmt = require_response_format(request, fmt)
        parameters = query_parameters(request.rel_url.raw_query_string)
        if parameters:
            name, _ = parameters[0]
            raise unknown_parameter(name, "the fields of this request belong in its body")
        body = await context.bodies.read(request)
        document = read_document(body, verb.request, fmt)
        if has_key:
            take_key_header(request, document)
        # The format of task values. They occur in the request of ``modify``, and in the response of other verbs.
        values_fmt = fmt if verb.name == "modify" else response_fmt
        if (
            batched_verb is not None
            and len(body) <= MAX_BATCHED_BODY_BYTES
            and batched_verb.is_operation(document)
            and not verb.wait_ms(document)
        ):
            operation = batched_verb.build(service, document, values_fmt)
            index, outcome = await context.operations.add(service, operation)
            reply = batched_verb.render(index, outcome, values_fmt)
        elif len(body) > LARGE_BODY_BYTES and not verb.wait_ms(document):
            async with quotas.write_scheduler.hold_slot(service.tenant):
                index, reply = await call(service, verb, document, values_fmt)
        else:
            index, reply = await call(service, verb, document, values_fmt)
        if not quotas.unread.has_capacity(service.tenant):
            await _wait_for_capacity(context, service.tenant)
        return context.responses.document(index, reply, response_fmt)

    return handle


async def _wait_for_capacity(context: Context, tenant: str) -> None:
    """Wait until the tenant's unread responses are below its quota.

    A write has already been applied, so its response can only be delayed. A listing is refused instead (``listings``).
    """
    while not context.service.quotas.unread.has_capacity(tenant):  # noqa: ASYNC110 - this wait is rare
        await asyncio.sleep(UNREAD_POLL_S)


def _query_handler(context: Context, route: VerbRoute) -> Handler:
    """Make the handler of a verb whose fields come from the query string and the path."""
    verb = VERBS[route.verb]
    fields = document_fields(verb.request)
    template = route.path.split("/")[1:]
    # For each field in the path, such as ``{id}``, the index of its segment.
    positions = {name: template.index(f"{{{name}}}") for name in route.path_fields}

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        service = authenticate(context, request)
        if route.streams and wants_stream(request):
            events_request = read_query(request.rel_url.raw_query_string, EventsRequest, fields, {})
            return await stream_events(context, request, events_request)
        fmt = require_response_format(request, "json")
        segments = path_segments(request) if positions else []
        fixed = {name: segments[position] for name, position in positions.items()}
        document = read_query(request.rel_url.raw_query_string, verb.request, fields, fixed)
        index, reply = await call(service, verb, document, fmt)
        is_stale = getattr(document, "consistency", "") == "stale"
        return await send_listing(context, request, index, reply, fmt, is_stale=is_stale)

    return handle


def _operator_handler(context: Context, route: OperatorRoute) -> Handler:
    """Make the handler of an endpoint that is not a verb, such as ``/metrics``."""
    handler = HANDLERS[route.endpoint]
    known = {name for name, _ in route.parameters}

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        return await handler(context, request, read_flags(request.rel_url.raw_query_string, known))

    return handle


def _other_methods_handler(context: Context, allowed: Iterable[str]) -> Handler:
    allow = {"Allow": ", ".join(dict.fromkeys(allowed))}

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "OPTIONS":
            return context.responses.empty(204, allow)
        refusal = Refusal("method_not_allowed", f"this address takes {allow['Allow']}")
        return context.responses.problem(refusal, problem_format(request), allow)

    return handle


async def _not_found(request: web.BaseRequest) -> web.StreamResponse:
    raise Refusal(
        "not_found",
        f"there is nothing at {request.path[:100]!r}; /openapi.json lists all paths",
    )


async def _not_a_path(request: web.BaseRequest) -> web.StreamResponse:
    """Reject a request whose target is not a path, such as ``OPTIONS *``."""
    del request
    raise Refusal("not_found", "there is nothing at this address")


_NO_ROUTE: Final = _Endpoint(_not_a_path, _NO_ROUTE_LABEL)


def _refusal_of(error: Exception) -> Refusal:
    if isinstance(error, Refusal):
        return error
    if isinstance(error, web.RequestPayloadError):
        return Refusal("bad_request", "the body is not framed as its headers say")
    _LOG.error("unhandled error in a request handler", exc_info=error)
    return INTERNAL
