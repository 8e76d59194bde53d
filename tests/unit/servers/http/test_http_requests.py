"""Queries and bodies become documents, within limits that hold for all requests together."""

import asyncio
from typing import Any

import pytest
from tests.support.in_process.http_node import Peer, serving
from tests.support.in_process.node import ANSWER_S

from raftq.wire.documents import TasksRequest
from raftq_cluster.servers.http.requests import document_fields, read_flags, read_query
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal

FIELDS = document_fields(TasksRequest)
HEAD = b"POST /v1/claim HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"


def read(query: str) -> TasksRequest:
    return read_query(query, TasksRequest, FIELDS, {})


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", {}),
        ("queue=/a", {"queue": "/a"}),
        ("queue=%2Fa%20b%C3%A9+", {"queue": "/a bé "}),
        ("cursor=", {"cursor": ""}),
        ("cursor", {"cursor": ""}),
        ("id=1&id=2&id=1", {"id": ["1", "2", "1"]}),
        ("limit=7", {"limit": 7}),
        ("omit_values=true", {"omit_values": True}),
        ("omit_values=0", {"omit_values": False}),
        ("consistency=stale", {"consistency": "stale"}),
        ("&&queue=a&", {"queue": "a"}),
        ("queue=a;limit=1", {"queue": "a;limit=1"}),
        ("queue=10", {"queue": "10"}),
    ],
)
def test_query_string_is_parsed_by_field_type(query: str, expected: dict[str, Any]) -> None:
    assert read(query) == TasksRequest(**expected)


@pytest.mark.parametrize(
    ("query", "code", "field"),
    [
        ("limit=1&limit=1", "invalid", "limit"),
        ("limit=1.5", "invalid", "limit"),
        ("limit=null", "invalid", "limit"),
        ("omit_values=maybe", "invalid", "omit_values"),
        ("Queue=a", "invalid", "Queue"),
        ("=a", "invalid", ""),
        ("%ff=a", "bad_request", ""),
        ("queue=%c3", "bad_request", ""),
    ],
)
def test_query_string_is_rejected_when_invalid(query: str, code: str, field: str) -> None:
    with pytest.raises(Refusal) as refused:
        read(query)
    assert (refused.value.code, refused.value.field) == (code, field)


def test_query_string_error_truncates_long_parameter_name() -> None:
    with pytest.raises(Refusal) as refused:
        read("x" * 50_000 + "=1")
    assert len(refused.value.detail) < 200


async def begin_body(peer: Peer, length: int) -> None:
    """Announce a body and wait until the server asks for it."""
    await peer.send(HEAD + b"Content-Length: %d\r\nExpect: 100-continue\r\n\r\n" % length)
    assert (await peer.answer()).status == 100


@pytest.mark.asyncio
async def test_receiving_byte_limit_spans_request_bodies() -> None:
    limits = Limits(max_receiving_bytes=1_000)
    async with serving(limits=limits) as node, node.peer() as first, node.peer() as second:
        await begin_body(first, 600)
        await second.send(HEAD + b"Content-Length: 600\r\n\r\n")
        refused = await second.answer()
        await first.send(b'{"queues":["/a"]}' + b" " * 583)
        taken = await first.answer()
        async with asyncio.timeout(ANSWER_S), node.peer() as third:
            await begin_body(third, 600)
            await third.send(b'{"queues":["/a"]}' + b" " * 583)
            after = await third.answer()
    assert (refused.status, refused.code) == (429, "too_busy")
    assert refused.document()["limit_name"] == "max_receiving_bytes"
    assert (taken.status, after.status) == (200, 200)


def test_read_flags_refuses_a_repeated_flag() -> None:
    with pytest.raises(Refusal, match="paused is given more than once"):
        read_flags("paused=true&paused=false", {"paused"})
