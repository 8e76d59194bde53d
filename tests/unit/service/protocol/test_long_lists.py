"""Every protocol counts the parts of a request before it decodes them, because decoding would stall the node."""

import tracemalloc

import pytest
from tests.support.auth.tokens import secret_of
from tests.support.in_process.shared_node import HONEST, bearer, shared_node
from tests.support.protocols import sqs_peer

from raftq_cluster.service.limits import Limits

pytestmark = pytest.mark.asyncio
JSON = ("Content-Type", "application/json")
INSERT = b'{"queue":"q"}'


async def over_http(node, path, body, *headers):
    peer = await node.http_peer()
    return (await peer.ask("POST", path, *headers or [JSON, bearer(HONEST)], body=body)).body


async def modify_over_http(node, parts):
    return await over_http(node, "/v1/modify", b'{"inserts":%b}' % parts)


async def modify_and_claim_over_text(node, parts):
    peer, _ = await node.text_peer(HONEST)
    body = b'{"modify":{"inserts":%b},"claim":{"queues":["q"]}}' % parts
    return await peer.ask_line(b"7 call modify_and_claim %d %b\n" % (len(body), body))


async def modify_over_entroq(node, parts):
    return await over_http(node, "/api.EntroQ/Modify", b'{"inserts":%b}' % parts)


async def batch_over_sqs(node, parts):
    action, key = sqs_peer.target("SendMessageBatch"), sqs_peer.credential(secret_of(HONEST))
    return await over_http(node, "/", b'{"Entries":%b}' % parts, sqs_peer.JSON, action, key)


@pytest.mark.parametrize("count", [30_000, 90_000])  # in the event loop, and in a thread
@pytest.mark.parametrize(
    ("send", "error"),
    [
        (modify_over_http, b"max_operations"),
        (modify_and_claim_over_text, b"max_operations"),
        (modify_over_entroq, b"max_items"),
        (batch_over_sqs, b"TooManyEntriesInBatchRequest"),
    ],
)
async def test_request_with_too_many_parts_is_refused_without_building_them(
    tmp_path, send, error, count
):
    parts = b"[%b]" % b",".join([INSERT] * count)
    async with shared_node(tmp_path, Limits()) as node:
        await send(node, parts)  # imports modules and builds decoders
        tracemalloc.start()
        try:
            reply = await send(node, parts)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert error in reply
    assert peak_bytes < 10 * len(parts)
