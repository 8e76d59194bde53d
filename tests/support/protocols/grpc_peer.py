"""A test client for EntroQ's gRPC API, with the interface of :class:`Entroq`. It uses Google's gRPC library.

    async with serving() as node, grpc_entroq(node, 1) as eq: ...

Its messages are compiled from ``api.proto`` by ``protoc``, so they check the node's own encoding independently.
"""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final
from urllib.parse import parse_qsl

import grpc
from google.protobuf import json_format
from grpc_status import rpc_status

from raftq_cluster.dialects.entroq.routes import ROUTES
from tests.support.in_process.http_node import Answer, Node
from tests.support.protocols.entroq_peer import Entroq, Json, entroq
from tests.support.seeded.world import use_real_time

PROTO: Final = grpc.protos("raftq_cluster/dialects/entroq/api.proto")
SERVICE: Final = PROTO.DESCRIPTOR.services_by_name["EntroQ"]
_METHODS: Final = {route.path: route.method for route in ROUTES} | {"/tasks": "StreamTasks"}
_LISTS: Final = frozenset(("taskId", "matchPrefix", "matchExact", "ids"))
_STATUSES: Final = {3: 400, 5: 409, 12: 501}
_HEADERS: Final = {"content-type": "application/json", "entroq-protocol": "1,2"}  # as over HTTP


def message(name: str) -> Any:
    """Make an empty message."""
    return getattr(PROTO, name)()


@asynccontextmanager
async def connected(node: Node, **options: Any) -> AsyncIterator[grpc.aio.Channel]:
    """Connect to a node."""
    use_real_time()  # gRPC has its own threads
    host, port = node.server.address
    # Give the channel its own connection. By default, all channels of a process share their connections.
    options = {"grpc.use_local_subchannel_pool": 1, **options}
    async with grpc.aio.insecure_channel(f"{host}:{port}", list(options.items())) as channel:
        yield channel


def call(channel: grpc.aio.Channel, name: str, request: Any, **options: Any) -> Any:
    """Start a gRPC call. Await the result, or iterate over it if the method streams."""
    method = SERVICE.methods_by_name[name]
    answer = getattr(PROTO, method.output_type.name)
    kind = channel.unary_stream if method.server_streaming else channel.unary_unary
    ask = kind(f"/api.EntroQ/{name}", type(request).SerializeToString, answer.FromString)
    return ask(request, **options)


class GrpcEntroq(Entroq):
    """Sends the requests of :class:`Entroq` over gRPC, and converts the responses to their HTTP form."""

    channel: grpc.aio.Channel

    async def ask(self, method: str, path: str, document: Any = None) -> Answer:
        del method
        path, _, query = path.partition("?")
        name = _METHODS[path]
        request = message(SERVICE.methods_by_name[name].input_type.name)
        asked = document or _document(parse_qsl(query, keep_blank_values=True))
        json_format.ParseDict(json.loads(json.dumps(asked)), request)
        try:
            if name == "StreamTasks":
                parts = [_read(part)["tasks"] async for part in call(self.channel, name, request)]
                found: Json = {"tasks": [task for (task,) in parts]}
            else:
                found = _read(await call(self.channel, name, request))
        except grpc.aio.AioRpcError as error:
            return _refused(error)
        return Answer(200, _HEADERS, json.dumps(found).encode())


@asynccontextmanager
async def grpc_entroq(node: Node, protocol: int = 2, claimant: str = "me") -> AsyncIterator[Entroq]:
    """Connect a client: over gRPC for protocol version 1, and otherwise over HTTP."""
    async with entroq(node, protocol, claimant) as eq:
        if protocol == 1:
            async with connected(node) as channel:
                client = GrpcEntroq(node, eq.peer, protocol, claimant)
                client.channel = channel
                yield client
        else:
            yield eq


def _document(parameters: list[tuple[str, str]]) -> Json:
    """Convert URL query parameters to the JSON form of a request message."""
    document: Json = {}
    for name, value in parameters:
        *outer, field = name.split(".")
        inner = document.setdefault(outer[0], {}) if outer else document
        if field in _LISTS:
            inner.setdefault(field, []).append(value)
        else:
            inner[field] = value == "true" if field == "omitValues" else value
    return document


def _read(reply: Any) -> Any:
    found = json_format.MessageToDict(reply, always_print_fields_with_no_presence=True)
    if reply.DESCRIPTOR.name == "ClaimResponse":
        found.setdefault("task")
    for rows in found.values():
        for row in rows if isinstance(rows, list) else [rows]:
            if isinstance(row, dict) and "atMs" in row:
                row.setdefault("content" if "namespace" in row else "value")
    return found


def _refused(error: grpc.aio.AioRpcError) -> Answer:
    code = error.code().value[0]
    details = []
    status = rpc_status.from_call(error)
    for packed in status.details if status else ():
        dep = message("ModifyDep")
        assert packed.Unpack(dep)
        parts = {
            field.camelcase_name: _read(value) if field.message_type else value
            for field, value in dep.ListFields()
        }
        kind = PROTO.ActionType.Name(dep.type)
        details.append({"@type": packed.type_url, **parts, "type": kind})
    document = {"code": 10 if details else code, "message": error.details(), "details": details}
    return Answer(_STATUSES[code], _HEADERS, json.dumps(document).encode())
