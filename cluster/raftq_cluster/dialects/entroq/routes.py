"""EntroQ's HTTP routes: REST under ``/api/v0``, Connect under ``/api.EntroQ``.

Connect (connectrpc.com) is a protocol that calls gRPC methods with plain HTTP POST requests. In a streaming call, each
message is wrapped in an envelope, or frame: one byte of flags, four bytes of length, then the message.

An error is a google.rpc.Status over REST, and a Connect error over Connect. Every response lists the supported protocol
versions in the header ``entroq-protocol``.
"""

import struct
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from aiohttp import web
from msgspec import Raw

from raftq.wire.formats import encode
from raftq_cluster.dialects.entroq import errors, protojson
from raftq_cluster.dialects.entroq.handlers import (
    METHODS,
    Call,
    DependencyRefused,
    Method,
    encode_rows,
    list_task_rows,
)
from raftq_cluster.dialects.entroq.protojson import Message
from raftq_cluster.dialects.entroq.requests import UnsupportedError
from raftq_cluster.dialects.entroq.responses import Json, task_json
from raftq_cluster.dialects.entroq.retries import RetryingCaller
from raftq_cluster.servers.http.authentication import authenticate
from raftq_cluster.servers.http.connection import connection_of
from raftq_cluster.servers.http.context import Context, Handler
from raftq_cluster.servers.http.requests import query_parameters
from raftq_cluster.servers.http.responses import CHALLENGE
from raftq_cluster.service.refusals import Refusal

REST: Final = "/api/v0"
CONNECT: Final = "/api.EntroQ"
PROTOCOL_HEADER: Final = "entroq-protocol"
PROTOCOLS: Final = (1, 2)
STREAM_TYPE: Final = "application/connect+json"
END_OF_STREAM: Final = 2  # the flags of Connect's last envelope; the others have 0
_JSON_TYPE: Final = "application/json"
_LINES_TYPE: Final = "application/x-ndjson"
_PROTOCOL_HEADERS: Final = {PROTOCOL_HEADER: ",".join(map(str, PROTOCOLS))}
_FRAME: Final = struct.Struct(">BI")  # flags, length
_ANY_SUFFIX: Final = "{rest:(?s:.*)}"  # in aiohttp's syntax for routes
_LIST_FIELDS: Final = frozenset(("task_id", "match_prefix", "match_exact", "ids"))

ErrorFormat: TypeAlias = Callable[[errors.Code, str, list[Json]], Json]


class Route(NamedTuple):
    """A REST route and the EntroQ method that it calls. The message is the query of a GET, or the body of a POST."""

    http_method: str
    path: str
    method: str


ROUTES: Final = (
    Route("GET", "/time", "Time"),
    Route("POST", "/claim", "TryClaim"),
    Route("POST", "/claim/wait", "Claim"),
    Route("POST", "/modify", "Modify"),
    Route("GET", "/tasks", "Tasks"),
    Route("GET", "/queues", "Queues"),
    Route("GET", "/queues/stats", "QueueStats"),
    Route("GET", "/docs", "Docs"),
    Route("POST", "/docs/claim", "ClaimDocs"),
    Route("GET", "/namespaces/stats", "NamespaceStats"),
)


def handlers(context: Context) -> list[tuple[str, str, Handler]]:
    """Return the dialect's routes, followed by a catch-all route for each of its prefixes."""
    server = _Server(context, RetryingCaller())
    as_rest = partial(server.with_error_responses, error_format=errors.status_json)
    as_connect = partial(server.with_error_responses, error_format=errors.connect_json)
    rest_routes = [
        (route.http_method, REST + route.path, as_rest(server.rest(METHODS[route.method])))
        for route in ROUTES
    ]
    connect_routes = [
        ("POST", f"{CONNECT}/{name}", as_connect(server.connect(method)))
        for name, method in METHODS.items()
    ]
    routes = [
        *rest_routes,
        ("GET", f"{REST}/tasks/stream", as_rest(server.stream_lines)),
        *connect_routes,
        ("POST", f"{CONNECT}/StreamTasks", as_connect(server.stream_envelopes)),
    ]
    refuse = partial(_refuse_route, {path for _, path, _ in routes})
    return [
        *routes,
        ("*", REST + _ANY_SUFFIX, as_rest(refuse)),
        ("*", CONNECT + _ANY_SUFFIX, as_connect(refuse)),
    ]


class _Server:
    """The handlers of one node."""

    def __init__(self, context: Context, caller: RetryingCaller) -> None:
        self._context = context
        self._caller = caller

    def rest(self, method: Method) -> Handler:
        """Make the handler of a REST route."""

        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            call = self._start_call(request)
            if request.method == "GET":
                message = method.message_type.read(_parse_query(request.rel_url.raw_query_string))
            else:
                message = await self._read_message(request, method)
            return self._json_response(await method.handler(call, message))

        return handle

    def connect(self, method: Method) -> Handler:
        """Make the handler of a unary method of Connect."""

        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            _require_type(request, _JSON_TYPE)
            call = self._start_call(request)
            message = await self._read_message(request, method)
            return self._json_response(await method.handler(call, message))

        return handle

    async def stream_lines(self, request: web.BaseRequest) -> web.StreamResponse:
        """``GET /tasks/stream``: respond with one line of JSON for each task.

        Despite their names, both streams are sent in one piece. They have the same size limit as any other listing.
        """
        call = self._start_call(request)
        message = protojson.TASKS.read(_parse_query(request.rel_url.raw_query_string))
        lines = [bytes(document) + b"\n" for document in await self._list_tasks(call, message)]
        return self._response(b"".join(lines), _LINES_TYPE)

    async def stream_envelopes(self, request: web.BaseRequest) -> web.StreamResponse:
        """``StreamTasks``: respond with one Connect envelope for each task, followed by an end-of-stream message."""
        _require_type(request, STREAM_TYPE)
        try:
            call = self._start_call(request)
            body = await self._context.bodies.read(request)
            message = protojson.TASKS.read(_unframe(body))
            documents = await self._list_tasks(call, message)
        except (Refusal, UnsupportedError) as error:
            # Connect reports the error of a stream in its last envelope, and not in the HTTP status.
            end = {"error": errors.connect_json(*_describe(error))}
            return self._response(_frame_json(END_OF_STREAM, end), STREAM_TYPE)
        frames = [_frame(0, bytes(document)) for document in documents]
        return self._response(b"".join((*frames, _frame_json(END_OF_STREAM, {}))), STREAM_TYPE)

    def with_error_responses(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        error_format: ErrorFormat,
    ) -> Handler:
        """Wrap a handler, so that its refusals become error responses in the format of ``error_format``."""

        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            try:
                return await handler(request)
            except (Refusal, DependencyRefused, UnsupportedError) as error:
                code, message, details = _describe(error)
                return self._json_response(error_format(code, message, details), code.status)
            except web.RequestPayloadError:
                code = errors.code_of(Refusal("bad_request", ""))
                document = error_format(code, "the body is not framed as its headers say", [])
                response = self._json_response(document, code.status)
                response.force_close()  # the start of the next request is unknown
                return response

        return handle

    def _start_call(self, request: web.BaseRequest) -> Call:
        service = authenticate(self._context, request)
        response_memory = connection_of(request).response_memory
        return Call(self._caller, service, _protocol_version(request), response_memory)

    async def _read_message(self, request: web.BaseRequest, method: Method) -> Message:
        body = await self._context.bodies.read(request)
        return method.message_type.read(body or b"{}")

    async def _list_tasks(self, call: Call, message: Message) -> list[Raw]:
        rows = await list_task_rows(call, message)
        return await encode_rows(rows, lambda row: {"tasks": [task_json(row)]})

    def _json_response(self, document: Json, status: int = 200) -> web.StreamResponse:
        headers = {"WWW-Authenticate": CHALLENGE} if status == 401 else {}
        return self._response(encode(document, "json"), _JSON_TYPE, status, headers)

    def _response(
        self, body: bytes, content_type: str, status: int = 200, headers: Mapping[str, str] = {}
    ) -> web.StreamResponse:
        return self._context.responses.raw(
            body, content_type, status=status, headers={**_PROTOCOL_HEADERS, **headers}
        )


def _describe(
    error: Refusal | DependencyRefused | UnsupportedError,
) -> tuple[errors.Code, str, list[Json]]:
    """Return the code, the message and the details of an error."""
    if isinstance(error, DependencyRefused):
        return errors.code_of(error.refusal), str(error), error.details
    if isinstance(error, UnsupportedError):
        return errors.UNIMPLEMENTED, str(error), []
    return errors.code_of(error), error.detail, []


async def _refuse_route(known_paths: set[str], request: web.BaseRequest) -> web.StreamResponse:
    """Refuse a request that matches no route: 501 if only its HTTP method is wrong, otherwise 404."""
    if request.path in known_paths:
        raise UnsupportedError(f"{request.path} does not take {request.method}")
    raise Refusal("not_found", f"there is nothing at {request.path[:100]!r}")


def _protocol_version(request: web.BaseRequest) -> int:
    version = request.headers.get(PROTOCOL_HEADER, "1").strip()
    if version not in map(str, PROTOCOLS):
        raise UnsupportedError(f"this server serves protocols 1 and 2, not {version[:20]!r}")
    return int(version)


def _require_type(request: web.BaseRequest, content_type: str) -> None:
    if request.content_type != content_type:
        raise Refusal("unsupported_media_type", f"Content-Type must be {content_type}")


def _parse_query(raw_query: str) -> dict[str, Any]:
    """Return a query string as a nested message. Dots nest, and repeats form lists: ``query.ids=a&query.ids=b``."""
    message: dict[str, Any] = {}
    for name, value in query_parameters(raw_query):
        *path, field = name.split(".")
        inner = message
        for step in path:
            inner = inner.setdefault(step, {})
            if not isinstance(inner, dict):
                raise Refusal("invalid", f"{name[:80]}: there is no such field")
        # A list field collects all of its values. Any other field may be given only once.
        items = inner.setdefault(field, []) if protojson.snake_case(field) in _LIST_FIELDS else None
        if isinstance(items, list):  # it is a dict if an earlier parameter was, say, ``ids.x``
            items.append(value)
        elif field in inner:
            raise Refusal("invalid", f"{name[:80]}: given twice")
        else:
            inner[field] = value
    return message


def _frame_json(flags: int, document: Json) -> bytes:
    return _frame(flags, encode(document, "json"))


def _frame(flags: int, body: bytes) -> bytes:
    return _FRAME.pack(flags, len(body)) + body


def _unframe(body: bytes) -> bytes:
    """Return the message in a body that consists of exactly one envelope. Raises Refusal."""
    if len(body) >= _FRAME.size:
        flags, length = _FRAME.unpack_from(body)
        if flags == 0 and len(body) == _FRAME.size + length:
            return body[_FRAME.size :]
    raise Refusal("bad_request", "this is not one enveloped message")
