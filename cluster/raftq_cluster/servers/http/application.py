"""Bind the route table to handlers, and dispatch each request to the handler for its path.

A handler parses the request, calls the service and writes the response. ``Application.dispatch`` admits the request
first, turns all errors into responses and counts requests. Unknown paths and methods have handlers too, so that aiohttp
never writes a response of its own.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, cast

from aiohttp import HttpVersion11, web
from msgspec import Struct

from raftq.wire.codes import CODES
from raftq.wire.sizes import LARGE_BYTES
from raftq.wire.verbs import VerbSpec
from raftq_cluster.apis.kinds import CompoundVerb, OperationVerb
from raftq_cluster.apis.verbs import VERBS, call, serve
from raftq_cluster.core.outcomes import Outcome
from raftq_cluster.servers.admission import LARGE_BODY_BYTES, AdmissionControl
from raftq_cluster.servers.http import dashboard
from raftq_cluster.servers.http.admission import Client, check_fetch_site, check_host_and_origin
from raftq_cluster.servers.http.batching import MAX_BATCHED_BODY_BYTES
from raftq_cluster.servers.http.connection import Connection, abort_response, connection_of
from raftq_cluster.servers.http.context import Context, Dialect, Handler, Route
from raftq_cluster.servers.http.events import STREAMS, wants_stream
from raftq_cluster.servers.http.listings import send_listing
from raftq_cluster.servers.http.operator_endpoints import HANDLERS
from raftq_cluster.servers.http.requests import (
    KEY_FIELD,
    document_fields,
    path_segments,
    query_parameters,
    read_flags,
    read_query,
    require_json,
    take_key_header,
    unknown_parameter,
)
from raftq_cluster.servers.http.routes import ROUTES, OperatorRoute
from raftq_cluster.service import audit
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.decoding import decode_request
from raftq_cluster.service.protocol.large_values import build, decode_large, render
from raftq_cluster.service.refusals import INTERNAL, Refusal

# The node delays responses while the clients of an access token exceed their quota of unread responses. This is the
# interval at which it checks the quota again.
UNREAD_POLL_S: Final = 0.05
_LOG: Final = logging.getLogger(__name__)
_CATCH_ALL: Final = "/{rest:(?s:.*)}"  # matches every path, even one with line feeds
_NO_ROUTE_LABEL: Final = "unmatched"


class _Endpoint(Struct, frozen=True):
    """A route, with its metrics label and its exemptions from the usual checks."""

    route: Route
    label: str  # the route's label in the metrics
    has_unlimited_body: bool = False  # whether it accepts bodies of any length
    # Whether the route is part of the dashboard. Other sites may link to it, so cross-site requests are allowed.
    is_dashboard: bool = False


class Application:
    """Routes requests to their endpoints. ``dispatch`` is the handler of a ``web.Server``.

    aiohttp's own ``web.Application`` would take another 10 µs for each request.
    """

    def __init__(self, context: Context, dialects: Iterable[Dialect] = ()) -> None:
        self._context = context
        self._admission = AdmissionControl(context.authenticator)
        self._router = web.UrlDispatcher()
        self._by_route: dict[web.AbstractRoute, _Endpoint] = {}
        # The endpoints whose paths have no variables, by method and path. This lookup is faster than the router.
        self._by_path: dict[tuple[str, str], _Endpoint] = {}
        # The endpoints that share a path with the dashboard, and are selected by a query parameter
        # (``Route.parameter``).
        self._by_parameter: dict[tuple[str, str], _Endpoint] = {}
        self._bind_own_routes()
        for dialect in dialects:
            for route in dialect.routes(context.responses):
                self._bind(route)
        for method, path, handler in dashboard.handlers(context):
            self._bind(Route(method, path, handler, is_public=True), is_dashboard=True)
        self._bind(Route("*", _CATCH_ALL, _not_found, is_public=True))
        self._router.freeze()

    def _bind_own_routes(self) -> None:
        """Register a handler for each route in ``ROUTES``. Each path also gets a handler for unsupported methods."""
        context = self._context
        # The allowed methods of each path, for the header ``Allow``.
        methods: dict[str, list[str]] = {}
        for entry in ROUTES:
            # Use a custom pattern, because aiohttp's default pattern does not match an id that contains braces.
            path = entry.path.replace("{id}", "{id:[^/]+}")
            route = Route(entry.method, path, _handler(context, entry))
            if isinstance(entry, OperatorRoute):
                route = route._replace(is_public=not entry.needs_token)
            elif entry.streams:
                route = route._replace(refusal_response=partial(_stream_refusal, context))
            # The only operator route with a body is the import of a backup, which can have any size.
            has_unlimited_body = isinstance(entry, OperatorRoute) and bool(entry.body_type)
            for method in _methods(entry):
                methods.setdefault(path, []).append(method)
                self._bind(route._replace(method=method), has_unlimited_body=has_unlimited_body)
        for path, allowed in methods.items():
            handler = _other_methods_handler(context, [*allowed, "OPTIONS"])
            self._bind(Route("*", path, handler, is_public=True))

    def _bind(
        self, route: Route, *, has_unlimited_body: bool = False, is_dashboard: bool = False
    ) -> None:
        if route.parameter:
            label = f"{route.method} {route.path}?{route.parameter}"
            self._by_parameter[route.method, route.path] = _Endpoint(route, label)
            return
        # ``add_route`` requires a handler, but that handler is never called. The router is used only to match paths.
        bound = self._router.add_route(route.method, route.path, self.dispatch)
        address = "" if bound.resource is None else bound.resource.canonical
        # All catch-all routes share one metrics label, even those of compatibility protocols.
        label = _NO_ROUTE_LABEL if address.endswith("{rest}") else f"{route.method} {address}"
        self._by_route[bound] = _Endpoint(route, label, has_unlimited_body, is_dashboard)
        if "{" not in route.path:
            self._by_path[route.method, route.path] = self._by_route[bound]

    async def dispatch(self, request: web.BaseRequest) -> web.StreamResponse:
        """Admit and handle a request, and turn every error into a response."""
        context = self._context
        connection = connection_of(request)
        connection.request_started(request.content)
        started_s = time.perf_counter()
        endpoint = self._by_path.get((request.method, request.rel_url.raw_path))
        if endpoint is None:
            # The cast is safe, because the router reads only the method and the URL.
            match = await self._router.resolve(cast("web.Request", request))
            endpoint = self._by_route.get(match.route, _NO_ROUTE)
        if endpoint.is_dashboard:
            other = self._by_parameter.get((request.method, request.rel_url.raw_path))
            if other is not None and other.route.parameter in request.query:
                endpoint = other
        try:
            client = self._admit(connection, request, endpoint)
            # HTTP/1.0 has no interim responses (RFC 9110, 10.1.1).
            if "expect" in request.headers and request.version >= HttpVersion11:
                await _send_continue(request, client, endpoint)
            response = await endpoint.route.handler(request, client)
        except (asyncio.CancelledError, ConnectionError):
            # Send no error response, because the client has disconnected or the node's shutdown has timed out.
            raise
        except Exception as error:  # noqa: BLE001 - every exception becomes a response here
            respond = endpoint.route.refusal_response or partial(_problem, context)
            response = respond(request, _refusal_of(error))
            if isinstance(error, web.RequestPayloadError):
                # After a malformed body, the parser cannot find the next request, so close the connection.
                response.force_close()
        connection.request_ended()
        # Close the connection if this node is stopping, or if it answers with a server error during an outage. Behind a
        # load balancer, the client can reach another node only with a new connection.
        is_failed = response.status >= 500
        if context.limits.is_draining or (is_failed and context.service.status().outage):
            response.force_close()
        context.metrics.request(endpoint.label, response.status, time.perf_counter() - started_s)
        return response

    def _admit(
        self, connection: Connection, request: web.BaseRequest, endpoint: _Endpoint
    ) -> Client:
        """Check that a request may be served, and return its client.

        Raises:
            Refusal: ``AdmissionControl.admit`` refuses the request. Or, with the code ``forbidden``, the request comes
                from another site and the node requires no access tokens.
        """
        admission = self._admission
        route = endpoint.route
        # A node without tokens must block cross-site requests by their headers. Otherwise any web page that is open in
        # a browser on this machine could use the node.
        if admission.is_open and not endpoint.is_dashboard:
            check_fetch_site(request)
            if not route.is_public:
                check_host_and_origin(request, any_host=self._context.authenticator.any_host)
        service = admission.anonymous
        if not route.is_public:
            secret = "" if admission.is_open else route.secret_of(request)
            service = admission.admit(secret, connection.assign_tenant).service
        return Client(admission, connection, request, service, self._context.limits.timeouts.body_s)


async def _send_continue(request: web.BaseRequest, client: Client, endpoint: _Endpoint) -> None:
    """Send ``100 Continue`` if the client waits for it. Raise ``too_large`` instead if the body would be refused."""
    if request.headers["Expect"].lower() == "100-continue":
        if not endpoint.has_unlimited_body:
            client.check_length()
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")


def _problem(context: Context, _request: web.BaseRequest, refusal: Refusal) -> web.StreamResponse:
    return context.responses.problem(refusal)


def _stream_refusal(
    context: Context, request: web.BaseRequest, refusal: Refusal
) -> web.StreamResponse:
    """Respond to a refused request for an event stream.

    If the refusal is retryable, abort the connection instead, because a browser does not reconnect after an error
    status.
    """
    if wants_stream(request) and CODES[refusal.code].retryable:
        raise abort_response(request)
    return _problem(context, request, refusal)


def _methods(route: VerbSpec | OperatorRoute) -> tuple[str, ...]:
    return ("GET", "HEAD") if route.method == "GET" else (route.method,)


def _handler(context: Context, route: VerbSpec | OperatorRoute) -> Handler:
    if isinstance(route, OperatorRoute):
        return _operator_handler(context, route)
    if route.takes_body:
        return _body_handler(context, route)
    return _query_handler(context, route)


def _body_handler(context: Context, route: VerbSpec) -> Handler:
    """Make the handler of a verb that takes its arguments from the request's body.

    A request reaches the service in one of three ways:

    - A small operation joins a batch with the operations of other requests (``batching``).
    - A large request is queued round-robin by token, so that one client cannot keep the event loop busy.
    - All other requests, and any request that may wait, call the service directly.
    """
    verb = VERBS[route.name]
    quotas = context.service.quotas
    has_key = KEY_FIELD in document_fields(verb.request)
    is_audited = verb.name in audit.ACTIONS
    run = serve if is_audited else call  # saves a coroutine in each claim
    # Do not batch claims. A claim that finds no task needs no log entry, provided that it is submitted alone.
    is_alone = is_audited or verb.name == "claim"
    batched_verb = verb if isinstance(verb, OperationVerb) and not is_alone else None

    async def handle(request: web.BaseRequest, client: Client) -> web.StreamResponse:
        service = client.service
        require_json(request)
        if parameters := query_parameters(request.rel_url.raw_query_string):
            name, _ = parameters[0]
            raise unknown_parameter(name, "the fields of this request belong in its body")
        body = await client.body(may_be_large=True)
        if is_large := len(body) > LARGE_BYTES:
            document = await decode_large(service, body, verb.request)
        else:
            document = decode_request(body, verb.request, service.limits)
        if has_key:
            take_key_header(request, document)
        if isinstance(verb, CompoundVerb):
            index, outcomes = await _run_together(context, service, verb, document, len(body))
            reply = await render(service, outcomes, partial(verb.render, index, outcomes))
        elif (
            batched_verb is not None
            and len(body) <= MAX_BATCHED_BODY_BYTES
            and batched_verb.is_operation(document)
            and not verb.wait_ms(document)
        ):
            operation = batched_verb.build(service, document)
            index, outcome = await context.operations.add(service, operation)
            reply = batched_verb.render(index, outcome)
        elif len(body) > LARGE_BODY_BYTES and not verb.wait_ms(document):
            async with quotas.write_scheduler.hold_slot(service.tenant):
                index, reply = await run(service, verb, document, is_large=is_large)
        else:
            index, reply = await run(service, verb, document)
        if not quotas.unread.has_capacity(service.tenant):
            await _wait_for_capacity(context, service.tenant)
        return context.responses.document(index, reply)

    return handle


async def _run_together(
    context: Context,
    service: ServiceApi,
    verb: CompoundVerb,
    document: object,
    size_bytes: int,
) -> tuple[int, Sequence[Outcome]]:
    """Run a request that consists of several operations. Return the log index and the outcomes.

    Large requests are queued, and served round-robin by tenant. Small requests are batched with other requests.
    Requests of medium size call the service directly.
    """
    if size_bytes > LARGE_BODY_BYTES:
        async with context.service.quotas.write_scheduler.hold_slot(service.tenant):
            is_large = size_bytes > LARGE_BYTES
            return await service.run(await build(service, verb.build, document, is_large=is_large))
    operations = verb.build(service, document)
    if size_bytes > MAX_BATCHED_BODY_BYTES:
        return await service.run(operations)
    last_index, outcomes = 0, []
    for future in [context.operations.add(service, operation) for operation in operations]:
        index, outcome = await future
        last_index = max(last_index, index)
        outcomes.append(outcome)
    return last_index, outcomes


async def _wait_for_capacity(context: Context, tenant: str) -> None:
    """Wait until the tenant's unread responses take less memory than its quota allows.

    This delays the response to a write. Unlike a listing, a write cannot be refused for exceeding this quota, because
    the write has already taken effect.
    """
    while not context.service.quotas.unread.has_capacity(tenant):  # noqa: ASYNC110 - this wait is rare
        await asyncio.sleep(UNREAD_POLL_S)


def _query_handler(context: Context, route: VerbSpec) -> Handler:
    """Make the handler of a verb whose fields come from the query string and the path."""
    verb = VERBS[route.name]
    fields = document_fields(verb.request)
    template = route.path.split("/")[1:]
    # For each field in the path, such as ``{id}``, the index of its segment.
    positions = {name: template.index(f"{{{name}}}") for name in route.path_fields}

    async def handle(request: web.BaseRequest, client: Client) -> web.StreamResponse:
        service = client.service
        segments = path_segments(request) if positions else []
        fixed = {name: segments[position] for name, position in positions.items()}
        document = read_query(request.rel_url.raw_query_string, verb.request, fields, fixed)
        if route.streams and wants_stream(request):
            return await STREAMS[route.name](context, request, service, document)
        index, reply = await serve(service, verb, document)
        is_stale = getattr(document, "consistency", "") == "stale"
        return await send_listing(context, request, index, reply, is_stale=is_stale)

    return handle


def _operator_handler(context: Context, route: OperatorRoute) -> Handler:
    """Make the handler of an endpoint that is not a verb, such as ``/metrics``."""
    handler = HANDLERS[route.endpoint]
    known = {name for name, _ in route.parameters}

    async def handle(request: web.BaseRequest, client: Client) -> web.StreamResponse:
        flags = read_flags(request.rel_url.raw_query_string, known)
        return await handler(context, request, client.service, flags)

    return handle


def _other_methods_handler(context: Context, allowed: Iterable[str]) -> Handler:
    allow = {"Allow": ", ".join(dict.fromkeys(allowed))}

    async def handle(request: web.BaseRequest, _: Client) -> web.StreamResponse:
        if request.method == "OPTIONS":
            return context.responses.empty(204, allow)
        refusal = Refusal("method_not_allowed", f"this address takes {allow['Allow']}")
        return context.responses.problem(refusal, allow)

    return handle


async def _not_found(request: web.BaseRequest, _: Client) -> web.StreamResponse:
    raise Refusal(
        "not_found",
        f"there is nothing at {request.path[:100]!r}; /openapi.json lists all paths",
    )


async def _not_a_path(_request: web.BaseRequest, _: Client) -> web.StreamResponse:
    """Reject a request whose target is not a path, such as ``OPTIONS *``."""
    raise Refusal("not_found", "there is nothing at this address")


_NO_ROUTE: Final = _Endpoint(Route("*", "*", _not_a_path, is_public=True), _NO_ROUTE_LABEL)


def _refusal_of(error: Exception) -> Refusal:
    if isinstance(error, Refusal):
        return error
    if isinstance(error, web.RequestPayloadError):
        return Refusal("bad_request", "the body is not framed as its headers say")
    _LOG.error("unhandled error in a request handler", exc_info=error)
    return INTERNAL
