"""Fuzz the text server. Any input gets at most one reply for each request, and causes no internal error."""

import asyncio
from collections.abc import Iterator
from typing import Final

from raftq.wire.text import CONNECTION_RID, Reply, ReplyParser
from raftq_cluster.servers.text.parser import BROKEN, RequestParser
from raftq_cluster.service.limits import Limits
from tests.fuzz.served import served, settle
from tests.fuzz.source import Source
from tests.fuzz.targets import text_requests

LIMITS: Final = Limits(
    max_body_bytes=4_096, max_value_bytes=1_000, max_err_bytes=100, max_operations=5
)


def fuzz(data: bytes) -> None:
    """Send ``data`` in chunks, disconnect, and check the replies."""
    asyncio.run(_run_session(Source(data)))


async def _run_session(source: Source) -> None:
    chunks = source.chunks(stream := source.rest())
    async with served(LIMITS) as node:
        connection, transport = node.text()
        for chunk in chunks:
            if transport.is_closing():
                break
            connection.data_received(chunk)
            await settle(transport)
        output = transport.said
        if not transport.is_closing():
            transport.lose()
    replies = replies_of(output)
    for reply in replies:
        assert (reply.word, reply.text) != ("fail", "internal"), reply
        assert not reply.text.startswith("internal"), reply
    _check_request_ids(stream, replies)


def replies_of(output: bytes) -> list[Reply]:
    """Parse a server's output, and assert that no reply is truncated."""
    parser = ReplyParser()
    replies = parser.feed(output)
    assert parser._buffered_bytes == 0, "truncated reply"
    return replies


def _check_request_ids(stream: bytes, replies: list[Reply]) -> None:
    """Check that each request has at most one reply, and that no reply has an unknown request id."""
    requests = RequestParser(LIMITS.max_body_bytes).feed(stream)
    asked = sorted(CONNECTION_RID if rid == b"-" else int(rid) for _, rid, _, _ in requests)
    answered = sorted(reply.rid for reply in replies)
    broken = [request for request in requests if request[0] == BROKEN]
    left = list(asked)
    for rid in answered:
        if rid in left:
            left.remove(rid)
        else:
            assert rid == CONNECTION_RID, f"unexpected reply with request id {rid}"
            assert broken or len(requests) > 1 or not requests


def seeds() -> Iterator[bytes]:
    """Sessions of TaskQ, and calls of all verbs."""
    for seed in text_requests.seeds():
        yield b"\0" + seed[2:]
    calls = [
        (b"claim", b'{"queues":["q"]}'),
        (b"modify", b'{"inserts":[{"queue":"q","id":"a","value":{"a":1}}]}'),
        (b"modify", b'{"changes":[{"id":"a","version":0,"value_b64":"AQ=="}]}'),
        (b"modify", b'{"inserts":[{"queue":"q","value":1e400}],"dry_run":true}'),
        (b"modify", b'{"doc_inserts":[{"namespace":"n","key":"k","value":"\\u0000"}]}'),
        (b"renew", b'{"tasks":[{"id":"a","version":1}],"lease_ms":1}'),
        (b"tasks", b'{"queue":"q"}'), (b"queues", b"{}"), (b"time", b"\x80"), (b"cluster", b"{}"),
        (b"task", b'{"id":"a"}'), (b"settings", b"{}"), (b"forget", b'{"keys":["k"]}'),
        (b"configure", b'{"pattern":"q*","order":"fifo","lease_ms":5}'), (b"docs", b'{"namespace":"n"}'),
        (b"claim_docs", b'{"sets":[{"namespace":"n","key":"k"}]}'), (b"namespaces", b"{}"),
        (b"add_member", b'{"peer":"h:1"}'), (b"verify", b"{}"), (b"tasks", b"\x81\xa5queue\xa1q"),
    ]  # fmt: skip
    for verb, body in calls:
        yield b"\0" + b"1 call %b %d %b\n" % (verb, len(body), body)
    session = b"".join(b"%d call %b %d %b\n" % (n, v, len(b), b) for n, (v, b) in enumerate(calls))
    yield b"\0" + session
    yield bytes((5, 1, 0, 2, 0, 0, 40, 0, 90, 1, 7)) + session
