"""Fuzz the HTTP server. Any input gets complete responses, and causes no internal error.

The first byte chooses the mode: raw bytes in chunks, a v1 document, or an EntroQ message, which must get the same
response over REST and over Connect.
"""

import json
from collections.abc import Iterator
from functools import cache
from typing import Any, Final, NamedTuple

from raftq.wire.verbs import VerbSpec
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.dialects.entroq.routes import CONNECT, REST, ROUTES
from raftq_cluster.servers.http.routes import ROUTES as V1
from raftq_cluster.service.limits import Limits
from tests.fuzz.json_documents import InvalidOdds, document, to_json
from tests.fuzz.served import FuzzedNode, ReusedNode, settle
from tests.fuzz.source import Source

LIMITS: Final = Limits(
    max_body_bytes=20_000, max_value_bytes=10_000, max_err_bytes=100, max_operations=5
)
POSTED: Final = tuple(route for route in V1 if isinstance(route, VerbSpec) and route.takes_body)
ENTROQ: Final = tuple(route for route in ROUTES if route.http_method == "POST")
SETUP_REQUEST: Final = (
    b'{"inserts":[{"queue":"q","id":"a","value":1},{"queue":"/q","id":"b","value_b64":"AA=="}],'
    b'"doc_inserts":[{"namespace":"n","key":"k","id":"a","value":[2]}]}'
)


class Response(NamedTuple):
    """One response."""

    status: int
    head: str
    body: bytes


def fuzz(data: bytes) -> None:
    """Send requests generated from ``data``, and check the responses."""
    source = Source(data)
    reused = _reused_node()
    reused.run((_bytes, _v1, _entroq)[source.below(3)](source, reused.node))


@cache
def _reused_node() -> ReusedNode:
    return ReusedNode(LIMITS)


def parse_responses(output: bytes) -> list[Response]:
    """Split a server's output into responses, and assert that none is truncated."""
    found = []
    while output:
        head, end, rest = output.partition(b"\r\n\r\n")
        assert end, output[:200]
        text = head.decode()
        status = int(text.split()[1])
        length = [
            line.split(": ")[1]
            for line in text.split("\r\n")
            if line.lower().startswith("content-length: ")
        ]
        size = int(length[0]) if length and not (rest.startswith(b"HTTP/1.1 ") or not rest) else 0
        found.append(Response(status, text, rest[:size]))
        assert len(rest) >= size, "truncated response"
        output = rest[size:]
    return found


async def _bytes(source: Source, node: FuzzedNode) -> None:
    chunks = source.chunks(source.rest())
    connection, transport = node.http()
    for chunk in chunks:
        if transport.is_closing():
            break
        connection.data_received(chunk)
        await settle(transport)
    output = transport.said
    transport.lose()
    await settle(transport)
    for response in parse_responses(output):
        assert response.status != 500, response


def _request(path: str, body: bytes, **headers: str) -> bytes:
    fields = {"Host": "localhost", "Content-Length": str(len(body)), **headers}
    lines = [
        f"POST {path} HTTP/1.1",
        *(f"{name.replace('_', '-')}: {value}" for name, value in fields.items()),
    ]
    return "\r\n".join([*lines, "", ""]).encode() + body


async def _send(node: FuzzedNode, raw: bytes) -> Response:
    connection, transport = node.http()
    connection.data_received(raw)
    await settle(transport)
    output = transport.said
    transport.lose()
    (response,) = parse_responses(output)
    assert response.status != 500, response
    return response


async def _on_new_node(node: FuzzedNode, raw: bytes) -> Response:
    node.reset()
    prepared = await _send(
        node, _request("/v1/modify", SETUP_REQUEST, Content_Type="application/json")
    )
    assert prepared.status == 200
    return await _send(node, raw)


async def _v1(source: Source, node: FuzzedNode) -> None:
    route = source.pick(POSTED)
    tree = document(VERBS[route.name].request, InvalidOdds(source, source.pick((200, 30, 5))))
    tree.pop("wait_ms", None)
    if "{" not in route.path and route.method == "POST":
        raw = _request(route.path, to_json(tree), Content_Type="application/json")
        json.loads((await _on_new_node(node, raw)).body)


TEXTS: Final = ("a", "b", "q", "/q", "n", "k", "", "w1", "CLAIM", "REPLACE", "\0", "x" * 70)
SCALARS: Final[tuple[Any, ...]] = (
    "0",
    0,
    1,
    "1",
    2,
    -1,
    "5000",
    2**31,
    "9223372036854775808",
    1.0,
    1e400,
    True,
    None,
    [],
    {},
    "x",
)
NAMES: Final = ("claimantId", "claimant_id", "queues", "durationMs", "pollMs", "inserts", "changes", "deletes",
                "depends", "docInserts", "docChanges", "docDeletes", "docDepends", "claimQuery", "nope")  # fmt: skip
PARTS: Final = ("queue", "atMs", "byMs", "value", "id", "version", "attempt", "err", "oldId", "newData", "mode",
                "namespace", "key", "secondaryKey", "content", "sets", "set", "omitMembers", "taskToMatch")  # fmt: skip


def _message(source: Source, names: tuple[str, ...], depth: int) -> dict[str, Any]:
    message: dict[str, Any] = {}
    for _ in range(source.below(5)):
        name = source.pick(names)
        choice = source.below(8)
        if name in ("queues", "sets", *NAMES[5:13]) and choice:
            items = [_message(source, PARTS, depth - 1) for _ in range(1 + source.below(2))]
            message[name] = [source.pick(TEXTS)] if name == "queues" else items
        elif (
            name in ("oldId", "newData", "set", "taskToMatch", "claimQuery")
            and choice
            and depth > 0
        ):
            message[name] = _message(source, PARTS, depth - 1)
        else:
            message[name] = source.pick(SCALARS if choice < 3 else TEXTS)
    return message


async def _entroq(source: Source, node: FuzzedNode) -> None:
    route = source.pick(ENTROQ)
    if route.method == "Claim":
        return  # EntroQ's Claim blocks until a task arrives or the client disconnects
    body = (
        source.rest() if source.below(4) == 3 else json.dumps(_message(source, NAMES, 3)).encode()
    )
    protocol = source.pick(("1", "2"))
    headers = {"Content_Type": "application/json", "entroq_protocol": protocol}
    rest = await _on_new_node(node, _request(REST + route.path, body, **headers))
    connect = await _on_new_node(node, _request(f"{CONNECT}/{route.method}", body, **headers))
    assert (rest.status == 200) == (connect.status == 200), (rest, connect)
    rest_body = json.loads(rest.body)
    connect_body = json.loads(connect.body)
    if rest.status == 200:
        assert _without_ids(rest_body) == _without_ids(connect_body)
    else:
        assert rest.status == connect.status
        assert rest_body["message"] == connect_body["message"]


def _without_ids(response: Any) -> Any:
    """Return a response without its ids, which differ between requests."""
    if isinstance(response, dict):
        return {name: _without_ids(item) for name, item in response.items() if name != "id"}
    return [_without_ids(item) for item in response] if isinstance(response, list) else response


def seeds() -> Iterator[bytes]:
    """Yield valid, pipelined and malformed requests, and bodies for each v1 route and EntroQ method."""
    body = b'{"queues":["q"]}'
    length = b"Content-Length: %d\r\n" % len(body)
    heads = [
        b"GET /v1/time HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"POST /v1/claim HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n" + length + b"\r\n" + body,
        b"POST /v1/claim HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        b"Transfer-Encoding: chunked\r\n\r\n"
        b"10\r\n" + body + b"\r\n0\r\n\r\n",
        b"GET /v1/tasks?queue=%2Fq&limit=x HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /v1/tasks/a%2Fb HTTP/1.1\r\nHost: localhost\r\n\r\n",
        (b"PUT /v1/settings HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 14\r\n\r\n"
        b'{"pattern":""}'),
        b"POST /apps/taskq/q/tasks HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\n\r\nabc",
        (b"POST /raftq/q HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-www-form-urlencoded\r\n"
        b"Content-Length: 32\r\n\r\nAction=SendMessage&MessageBody=x"),
        (b"POST / HTTP/1.1\r\nHost: localhost\r\nX-Amz-Target: AmazonSQS.ReceiveMessage\r\nContent-Length: 23\r\n"
        b'Authorization: AWS4 Credential=k/20260101/r/sqs\r\n\r\n{"QueueUrl":"/raftq/q"}'),
        b"GET /api/v0/tasks?queue=q&query.ids=a HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /api/v0/docs?query.namespace=n&query.a.b.c=1 HTTP/1.1\r\nHost: localhost\r\n\r\n",
        (b"POST /api.EntroQ/StreamTasks HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/connect+json\r\n"
        b"Content-Length: 7\r\n\r\n\0\0\0\0\2{}"),
        b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"OPTIONS /v1/claim HTTP/1.1\r\nHost: localhost\r\n\r\n", b"1 ping\n", b"\x16\x03\x01\x02\0",
        b"GET /v1/queues?prefix=%ff HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n",
        (b"POST /v1/modify HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/msgpack\r\nContent-Length: 1\r\n"
        b"Idempotency-Key: k\r\nExpect: 100-continue\r\n\r\n\x80"),
    ]  # fmt: skip
    for head in heads:
        yield b"\0\0" + head
    yield b"\0\0" + heads[0] * 2 + heads[1]
    for number in range(len(POSTED)):
        yield bytes((1, number, 0, *(2, 0, 1, 2, 0, 0, 3, 1) * 10))
        yield bytes((1, number, 1, *(0, 2, 0, 1, 7, 2, 0, 0, 1) * 12))
    for number, route in enumerate(ENTROQ):
        yield bytes((2, number, 3)) + b'{"claimantId":"c"}'
        yield bytes((2, number, 0, 3, 5, 1, 1, 3, 0, 4, 4, 1, 1, 4, 6, 0, 5, 1, 0, 1, 0, 1))
        if route.method == "Modify":
            message = {
                "claimantId": "w",
                "inserts": [{"queue": "q", "value": {"a": 1}}],
                "deletes": [{"id": "a", "version": 0}],
            }
            yield bytes((2, number, 3)) + json.dumps(message).encode()
