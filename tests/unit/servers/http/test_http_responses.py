"""Response framing for each HTTP version and method."""

import pytest
from tests.support.in_process.http_node import serving

from raftq_cluster.servers.http.responses import MAX_COPIED_BYTES


@pytest.mark.parametrize(
    ("version", "asked", "told", "stays"),
    [
        ("1.1", "", None, True),
        ("1.1", "Connection: close\r\n", "close", False),
        ("1.0", "", None, False),
        ("1.0", "Connection: keep-alive\r\n", "keep-alive", True),
    ],
)
@pytest.mark.asyncio
async def test_response_sets_connection_header(
    version: str, asked: str, told: str | None, *, stays: bool
) -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(f"GET /livez HTTP/{version}\r\nHost: localhost\r\n{asked}\r\n".encode())
        answer = await peer.answer()
        rest = b"" if stays else await peer.end()
    assert answer.headers.get("connection") == told
    assert (answer.body, rest) == (b"ok\n", b"")


@pytest.mark.asyncio
async def test_head_response_has_content_length_and_no_body() -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("HEAD", "/livez")
        next_answer = await peer.ask("GET", "/livez")
    assert answer.headers["content-length"] == "3"
    assert next_answer.body == b"ok\n"


@pytest.mark.parametrize("tasks", [1, 5])
@pytest.mark.asyncio
async def test_large_listing_response_arrives_complete(tasks: int) -> None:
    value = "x" * 4 * MAX_COPIED_BYTES
    listing = "/v1/tasks?queue=/a&consistency=stale"
    async with serving() as node, node.peer() as peer:
        inserts = [{"queue": "/a", "value": value}] * tasks
        inserted = await peer.ask("POST", "/v1/modify", document={"inserts": inserts})
        answer = await peer.ask("GET", listing)
        headed = await peer.ask("HEAD", listing)
        after = await peer.ask("GET", "/livez")
    assert [task["value"] for task in answer.document()["tasks"]] == [value] * tasks
    assert (answer.headers["x-raftq-index"], answer.headers["x-raftq-consistency"]) == (
        inserted.headers["x-raftq-index"],
        "stale",
    )
    assert headed.headers["content-length"] == str(len(answer.body))
    assert after.status == 200
