"""Task events: as a stream, by long polling, as a task's history, and as counts."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.http_node import Answer, Peer, request, serving
from tests.support.in_process.node import ANSWER_S

from raftq_cluster.servers.http import events as stream_module
from raftq_cluster.service.events import window

STREAM = ("Accept", "text/event-stream")
Event = dict[str, Any]


async def modify(peer: Peer, **parts: Any) -> Answer:
    answer = await peer.ask("POST", "/v1/modify", document={"claimant": "w1", **parts})
    assert answer.status == 200
    return answer


async def insert(peer: Peer, id_: str, queue: str = "/a") -> None:
    await modify(peer, inserts=[{"queue": queue, "id": id_}])


async def events(peer: Peer, query: str) -> tuple[list[Event], str]:
    answer = (await peer.ask("GET", f"/v1/events?{query}")).document()
    return answer["events"], answer["cursor"]


class Stream:
    """A reader of an event stream."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._text = ""

    async def open(self, path: str, *headers: tuple[str, str]) -> Answer:
        await self._peer.send(request("GET", path, [STREAM, *headers]))
        return await self._peer.answer(with_body=False)

    async def block(self) -> dict[str, str]:
        """Return the fields of the next block that has any."""
        while True:
            while "\n\n" not in self._text:
                self._text += (await self._peer.chunk()).decode()
            text, _, self._text = self._text.partition("\n\n")
            lines = [line for line in text.split("\n") if line and not line.startswith(":")]
            if lines:
                return dict(line.split(": ", 1) for line in lines)


@pytest.mark.asyncio
async def test_events_long_poll_returns_past_then_new_events() -> None:
    async with serving() as node, node.peer() as peer, node.peer() as other:
        await insert(peer, "t1")
        claimed = await peer.ask("POST", "/v1/claim", document={"queues": ["/a"], "claimant": "w1"})
        assert claimed.status == 200
        await modify(peer, deletes=[{"id": "t1", "version": 1}])
        found, cursor = await events(peer, "after=0")
        assert [(event["kind"], event["id"], event["by"]) for event in found] == [
            ("inserted", "t1", "w1"),
            ("claimed", "t1", "w1"),
            ("done", "t1", "w1"),
        ]
        assert await events(peer, f"after={found[0]['cursor']}") == (found[1:], cursor)
        assert await events(peer, f"after={cursor}") == ([], cursor)
        waiting = asyncio.create_task(events(other, f"after={cursor}&id=t3&wait_ms=60000"))
        await insert(peer, "t2")
        await insert(peer, "t3")
        found, _ = await waiting
        assert [event["id"] for event in found] == ["t3"]


@pytest.mark.asyncio
async def test_event_stream_resumes_from_last_event_id() -> None:
    async with serving() as node, node.peer() as peer:
        async with node.peer() as reader:
            stream = Stream(reader)
            answer = await stream.open("/v1/events?prefix=/a")
            assert answer.headers["content-type"] == "text/event-stream"
            assert answer.headers["x-accel-buffering"] == "no"
            begin = await stream.block()
            assert (begin["event"], begin["retry"]) == ("begin", "1000")
            assert json.loads(begin["data"]) == {"cursor": begin["id"]}
            await insert(peer, "t1")
            first = await stream.block()
            assert json.loads(first["data"])["id"] == "t1"
        await insert(peer, "elsewhere", "/b")
        await insert(peer, "t2")
        async with node.peer() as reader:
            stream = Stream(reader)
            await stream.open("/v1/events?prefix=/a", ("Last-Event-ID", first["id"]))
            assert (await stream.block())["id"] == first["id"]
            assert json.loads((await stream.block())["data"])["id"] == "t2"


@pytest.mark.asyncio
async def test_event_stream_reports_missed_events_and_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(window, "WINDOW_BYTES", 1)
    async with serving() as node, node.peer() as peer, node.peer() as reader:
        await insert(peer, "t1")
        _, cursor = await events(peer, "")
        await insert(peer, "t2")
        answer = await peer.ask("GET", "/v1/events?after=1-0")
        assert (answer.status, answer.code) == (410, "events_gone")
        stream = Stream(reader)
        await stream.open("/v1/events", ("Last-Event-ID", "1-0"))
        assert (await stream.block())["id"] == "1-0"
        missed = await stream.block()
        assert (missed["event"], missed["id"]) == ("missed", "2-1")
        assert cursor == "1-1"


@pytest.mark.asyncio
async def test_event_stream_ends_on_stop_and_rejects_invalid_id() -> None:
    async with serving() as node, node.peer() as peer, node.peer() as reader:
        answer = await peer.ask("GET", "/v1/events", STREAM, ("Last-Event-ID", "x"))
        assert (answer.status, answer.code) == (400, "invalid")
        await Stream(reader).open("/v1/events")
        empty_line = b"\n"  # ends an event of which a broken connection brought the first half
        assert (await reader.chunk()).startswith(empty_line)
        await node.server.stop(drain_s=ANSWER_S)
        assert await reader.end() == b"0\r\n\r\n"


@pytest.mark.asyncio
async def test_events_are_filtered_by_read_permission(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, app=["insert,delete,change,claim:*"], reader=["read:/a"])
    as_app = ("Authorization", f"Bearer {secret_of('app')}")
    as_reader = ("Authorization", f"Bearer {secret_of('reader')}")
    async with serving(tokens=tokens.store) as node, node.peer() as peer:

        async def change(**parts: Any) -> None:
            answer = await peer.ask("POST", "/v1/modify", as_app, document=parts)
            assert answer.status == 200, answer

        await change(inserts=[{"queue": "/a", "id": "t1"}, {"queue": "/b", "id": "t2"}])
        await change(changes=[{"id": "t2", "version": 0, "queue": "/a", "err": "boom"}])
        await change(changes=[{"id": "t1", "version": 0, "queue": "/c"}])
        answer = await peer.ask("GET", "/v1/events?after=0", as_reader)
        told = [
            (event["kind"], event.get("queue"), event["id"], event.get("to"))
            for event in answer.document()["events"]
        ]
        assert told == [
            ("inserted", "/a", "t1", None),
            ("failed", None, "t2", "/a"),
            ("moved", "/a", "t1", None),
        ]
        node.clock.now_ms += 1_000
        counted = await peer.ask("GET", "/v1/events?after=0&kind=counts", as_reader)
        (event,) = counted.document()["events"]
        assert {name: row["inserted"] for name, row in event["counts"].items()} == {"/a": 1}
        series = await peer.ask("GET", "/v1/series", as_reader)
        assert sum(series.document()["inserted"]) == 1
        hidden = await peer.ask("GET", "/v1/series?queue=/b", as_reader)
        assert (hidden.status, hidden.code) == (403, "forbidden")


@pytest.mark.asyncio
async def test_event_stream_ends_cleanly_when_token_is_removed(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, app=["insert:*"], reader=["read:*"])
    as_app = ("Authorization", f"Bearer {secret_of('app')}")
    as_reader = ("Authorization", f"Bearer {secret_of('reader')}")
    async with serving(tokens=tokens.store) as node, node.peer() as peer, node.peer() as reader:
        stream = Stream(reader)
        await stream.open("/v1/events", as_reader)
        await stream.block()
        tokens.write(app=["insert:*"])
        await peer.ask("POST", "/v1/modify", as_app, document={"inserts": [{"queue": "/a"}]})
        assert await reader.chunk() == b""  # the last one; then the connection takes requests
        assert (await reader.ask("GET", "/v1/events", STREAM, as_reader)).status == 401


@pytest.mark.asyncio
async def test_history_and_series_report_task_events_and_hourly_counts() -> None:
    async with serving() as node, node.peer() as peer:
        for id_ in ("t1", "t2"):
            await insert(peer, id_)
        await modify(
            peer, changes=[{"id": "t1", "version": 0, "queue": "/a/err", "err": "no\nmore"}]
        )
        history = (await peer.ask("GET", "/v1/tasks/t1/events")).document()
        assert [event["kind"] for event in history["events"]] == ["inserted", "failed"]
        assert history["events"][1]["error"] == "no"
        node.clock.now_ms += 20_000
        series = (await peer.ask("GET", "/v1/series?queue=/a")).document()
        assert (series["inserted"][-2:], series["failed"][-2:]) == ([2, 0], [1, 0])
        assert series["end"] - series["step_ms"] <= node.clock.now_ms < series["end"]
        everything = (await peer.ask("GET", "/v1/series")).document()
        assert everything["inserted"] == series["inserted"]


@pytest.mark.asyncio
async def test_idle_event_stream_sends_keepalives_with_newer_ids(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stream_module, "PING_MS", 1)
    async with serving() as node, node.peer() as peer, node.peer() as reader:
        stream = Stream(reader)
        await stream.open("/v1/events?kind=failed")
        begin = await stream.block()
        await insert(peer, "t1")
        position = await stream.block()
        assert (begin["id"], position["event"], position["id"]) == ("0-0", "position", "1-1")


@pytest.mark.asyncio
async def test_event_stream_aborts_stalled_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(_answer: web.StreamResponse, _data: bytes) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(stream_module, "WRITE_TIMEOUT_S", 0.01)
    async with serving() as node, node.peer() as peer, node.peer() as reader:
        stream = Stream(reader)
        await stream.open("/v1/events")
        await stream.block()
        monkeypatch.setattr(web.StreamResponse, "write", never)  # as if its buffers were full
        await insert(peer, "t1")
        assert await reader.end() == b""


@pytest.mark.asyncio
async def test_settings_event_names_claimant_or_token(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, ada=["all:*"])
    asks = ("Authorization", f"Bearer {secret_of('ada')}")
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        for document in ({"paused": True}, {"claimant": "deploy-7"}):
            put = await peer.ask(
                "PUT", "/v1/settings", asks, document={"pattern": "/a", **document}
            )
            assert put.status == 200
        answer = await peer.ask("GET", "/v1/events?after=0", asks)
    told = [(event["kind"], event["by"]) for event in answer.document()["events"]]
    assert told == [("paused", "ada"), ("resumed", "deploy-7")]
