"""``call`` with the ``/v1`` verbs, and the short verbs."""

import json
from typing import Any

import msgspec
import pytest
from tests.support.in_process.text_node import Peer, serving

from raftq.wire.documents import ProblemDetails
from raftq.wire.formats import decode, encode
from raftq.wire.text import Reply, ReplyParser, request_with_body
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.servers.text.limits import MAX_CONCURRENT_QUERIES
from raftq_cluster.service.limits import Limits


class Caller:
    """Calls verbs over a peer and reads the replies."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._parser = ReplyParser()
        self._replies: list[Reply] = []

    async def reply(self) -> Reply:
        while not self._replies:
            self._replies = self._parser.feed(await self._peer.some())
        return self._replies.pop(0)

    async def send(self, rid: int, verb: str, document: object) -> None:
        await self._peer.send(request_with_body(rid, "call", verb, encode(document)))

    async def call(self, verb: str, document: object) -> Any:
        await self.send(1, verb, document)
        reply = await self.reply()
        assert (reply.rid, reply.word) == (1, "ok"), reply
        return json.loads(reply.body)

    async def refusal(self, verb: str, document: object) -> ProblemDetails:
        await self.send(1, verb, document)
        return problem(await self.reply())


def problem(reply: Reply) -> ProblemDetails:
    assert reply.word == "fail", reply
    document = decode(reply.body, ProblemDetails)
    assert document.code == reply.text
    return document


@pytest.mark.asyncio
async def test_call_supports_full_task_lifecycle() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        inserts = [{"queue": "q", "value": {"n": 2**60}}, {"queue": "bytes", "value_b64": b"\n\0"}]
        made = await caller.call("modify", {"claimant": "c", "inserts": inserts})
        assert [task["version"] for task in made["inserted"]] == [0, 0]
        (task,) = (await caller.call("claim", {"queues": ["q"], "claimant": "c"}))["tasks"]
        assert task["value"] == {"n": 2**60}
        held = {"id": task["id"], "version": task["version"]}
        renewed = await caller.call("renew", {"claimant": "c", "tasks": [held], "lease_ms": 5})
        held["version"] += 1
        assert renewed["renewed"][0]["version"] == held["version"]
        change = {**held, "queue": "done", "value": None}
        changed = await caller.call("modify", {"claimant": "c", "changes": [change]})
        assert changed["changed"][0]["queue"] == "done"
        found = await caller.call("task", {"id": task["id"]})
        assert (found["queue"], found["value"]) == ("done", None)


@pytest.mark.asyncio
async def test_call_round_trips_bytes() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await peer.send(b"9 enq q 4 \n\0\xff \n")
        await caller.reply()
        (task,) = (await caller.call("claim", {"queues": ["q"]}))["tasks"]
        assert task["value_b64"] == "CgD/IA=="


@pytest.mark.asyncio
async def test_call_returns_long_listing_complete() -> None:
    value = "x" * 200_000
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await caller.call("modify", {"inserts": [{"queue": "q", "value": value}] * 5})
        found = await caller.call("tasks", {"queue": "q"})
        assert [task["value"] for task in found["tasks"]] == [value] * 5
        assert (await caller.call("tasks", {"queue": "none"}))["tasks"] == []


@pytest.mark.asyncio
async def test_call_configure_keeps_settings_that_it_leaves_out() -> None:
    first = {"pattern": "q", "paused": True, "max_expired_leases": 2}
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await caller.call("configure", first)
        await caller.call("configure", {"pattern": "q", "order": "fifo"})
        assert (await caller.call("settings", {}))["settings"] == [{**first, "order": "fifo"}]


@pytest.mark.asyncio
@pytest.mark.one_shard(reason="each shard has its own log index")
@pytest.mark.memory_only
async def test_call_supports_every_query() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await caller.call("configure", {"pattern": "q*", "order": "fifo", "paused": False})
        await peer.send(b"9 enq q1 1 x\n")
        await caller.reply()
        assert (await caller.call("queues", {"prefix": ["q"]}))["queues"][0]["order"] == "fifo"
        assert len((await caller.call("tasks", {"queue": "q1"}))["tasks"]) == 1
        assert (await caller.call("settings", {}))["settings"][0]["pattern"] == "q*"
        assert (await caller.call("time", {}))["now"] == node.clock.now_ms
        assert (await caller.call("cluster", {}))["leader"] == "n1"
        assert await caller.call("forget", {"keys": ["k"]}) == {"index": 3}


@pytest.mark.asyncio
async def test_call_dry_run_predicts_and_changes_nothing() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        document = {"inserts": [{"queue": "q", "id": "a"}], "dry_run": True}
        assert (await caller.call("modify", document))["inserted"][0]["id"] == "a"
        assert (await caller.call("queues", {}))["queues"] == []


@pytest.mark.asyncio
async def test_call_error_is_problem_document() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await caller.send(1, "modify", {"deletes": [{"id": "a", "version": 3}]})
        reply = await caller.reply()
        refusal = problem(reply)
        assert (refusal.code, refusal.status, refusal.retryable) == ("dependency", 409, False)
        assert [(part.part, part.id, part.reason) for part in refusal.failed] == [
            ("delete", "a", "missing")
        ]


@pytest.mark.parametrize(
    ("verb", "document", "code", "field"),
    [
        ("claim", {"queues": []}, "invalid", "queues"),
        ("claim", {"queues": ["a b"]}, "invalid", "queues"),
        ("claim", {"queues": ["q"], "lease_ms": 0}, "invalid", "lease_ms"),
        ("claim", {"queues": ["q"], "leese_ms": 1}, "invalid", ""),
        ("modify", {}, "invalid", ""),
        ("task", {"id": "none"}, "task_not_found", ""),
        ("tasks", {}, "invalid", "queue"),
        ("queues", {"prefix": ["p"] * 101}, "invalid", "prefix"),
        ("queues", {"exact": ["q"] * 1_001}, "invalid", "exact"),
        ("namespaces", {"prefix": ["p"] * 101}, "invalid", "prefix"),
        ("namespaces", {"exact": ["n"] * 1_001}, "invalid", "exact"),
        ("steal", {}, "not_found", ""),
    ],
)
@pytest.mark.asyncio
@pytest.mark.memory_only
async def test_call_rejects_invalid_document_with_code_and_field(
    verb: str, document: object, code: str, field: str
) -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        refusal = await caller.refusal(verb, document)
        assert refusal.code == code
        assert (refusal.field or "") == field
        assert (await caller.call("queues", {}))["queues"] == []


@pytest.mark.parametrize("body", [b"", b"{", b'{"queues":["\xff"]}', b"\x81", b"[1]", b"null"])
@pytest.mark.asyncio
async def test_call_rejects_non_document_and_keeps_connection(body: bytes) -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await peer.send(request_with_body(1, "call", "claim", body))
        assert problem(await caller.reply()).code in {"bad_request", "invalid"}
        assert (await caller.call("queues", {}))["queues"] == []


@pytest.mark.asyncio
async def test_request_with_non_utf8_name_is_rejected() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(b"1 deq \xff\n2 call \xff 0 {}\n")
        assert b"invalid: a name is not UTF-8" in await peer.line()
        assert b"fail invalid" in await peer.line()


@pytest.mark.parametrize(
    ("line", "what"),
    [
        (b"1 enq  1 x\n", b"invalid: a queue's name cannot be empty"),
        (b"1 deq\n", b"invalid: a queue's name cannot be empty"),
        (b"1 deq a b\n", b"invalid: a queue's name has a space or a control character"),
        (b"1 deq a\x01\n", b"invalid: a queue's name has a space or a control character"),
        (b"1 stats \x01\n", b"invalid: a queue's name has a space or a control character"),
        (b"1 enq %b 1 x\n" % (b"q" * 257), b"the limit max_queue_name_bytes is 256"),
        (b"1 ack q\n", b"invalid: id is a number"),
        (b"1 ack q x\n", b"invalid: id is a number"),
        (b"1 ack q -1\n", b"invalid: id is a number"),
        (b"1 ack q 1 2\n", b"invalid: id is a number"),
        (b"1 ack q 9223372036854775808\n", b"invalid: id is a number"),
        (b"1 ack q %b\n" % (b"1" * 5_000), b"invalid: id is a number"),
        (b"1 nack q 1 soon\n", b"invalid: delay_ms is a number"),
        (b"1 touch q 1\n", b"taskq: no such task"),
        (b"1 nack q 1\n", b"taskq: no such task"),
        (b"1 stats q\n", b"not_found: there is no task in queue q"),
    ],
)
@pytest.mark.asyncio
@pytest.mark.memory_only
async def test_invalid_line_gets_one_line_error(line: bytes, what: bytes) -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(line + b"2 ping\n")
        replies = await peer.lines(2)
        (error,) = [reply for reply in replies if reply.startswith(b"1 error ")]
        assert what in error
        assert b"2 pong\n" in replies


@pytest.mark.asyncio
async def test_limit_errors_name_limit_and_keep_connection() -> None:
    limits = Limits(max_body_bytes=2_000, max_value_bytes=100)
    async with serving(limits=limits) as node, node.peer() as peer:
        caller = Caller(peer)
        await peer.send(b"1 enq q 101 %b\n" % (b"x" * 101))
        assert b"1 error too_large: the value has 101 bytes: the limit max_value_bytes is 100" in (
            await peer.line()
        )
        await peer.send(b"1 enq q 2001 %b\n" % (b"x" * 2_001))
        assert b"1 error too_large: a body of 2001 bytes: the limit max_body_bytes" in (
            await peer.line()
        )
        await peer.send(request_with_body(1, "call", "claim", b" " * 2_001))
        refusal = problem(await caller.reply())
        assert (refusal.code, refusal.limit_name, refusal.limit) == (
            "too_large", "max_body_bytes", 2_000,
        )  # fmt: skip
        assert await peer.ask(b"1 ping\n", 7) == b"1 pong\n"


@pytest.mark.asyncio
async def test_touch_renews_lease_and_nack_releases() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(b"1 enq q 1 x\n2 deq q\n")
        await peer.lines(2)
        node.pass_time(59_999)
        assert await peer.ask(b"3 touch q 1\n", 14) == b"3 touched q 1\n"
        node.pass_time(59_999)
        assert await say(peer, b"4 deq q\n") == b"4 error taskq: no task in queue\n"
        assert await say(peer, b"5 nack q 1 1000\n") == b"5 nacked q 1\n"
        assert await say(peer, b"6 deq q\n") == b"6 error taskq: no task in queue\n"
        node.pass_time(1_000)
        assert await say(peer, b"7 deq q\n") == b"7 deqed q 1 1 x\n"
        assert await say(peer, b"8 nack q 1\n") == b"8 nacked q 1\n"
        assert await say(peer, b"9 deq q\n") == b"9 deqed q 1 1 x\n"


async def say(peer: Peer, line: bytes) -> bytes:
    await peer.send(line)
    return await peer.line()


@pytest.mark.asyncio
async def test_stats_describes_queue() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(b"1 enq q 1 x\n2 enq q 1 x\n3 deq q\n")
        await peer.lines(3)
        caller = Caller(peer)
        await peer.send(b"4 stats q\n")
        stats = json.loads((await caller.reply()).body)
        assert (stats["name"], stats["tasks"], stats["ready"], stats["claimed"]) == ("q", 2, 1, 1)


@pytest.mark.asyncio
async def test_help_lists_every_verb() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(b"1 help\n")
        text = (await Caller(peer).reply()).body.decode()
        words = set(text.split())
        assert words >= {
            *VERBS,
            *["enq", "deq", "ack", "touch", "nack", "stats", "call", "ping", "auth", "help"],
        }


@pytest.mark.asyncio
async def test_long_poll_does_not_block_pipeline_and_gets_arriving_task() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await caller.send(1, "claim", {"queues": ["q"], "wait_ms": 60_000})
        await peer.send(b"2 ping\n")
        assert (await caller.reply()).word == "pong"
        await node.until_waiting()
        await peer.send(b"3 enq q 1 x\n")
        replies = {reply.rid: reply for reply in (await caller.reply(), await caller.reply())}
        assert replies[3].text == "q 1"
        assert len(json.loads(replies[1].body)["tasks"]) == 1


@pytest.mark.asyncio
async def test_task_watches_do_not_block_pipeline() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        await caller.call("modify", {"inserts": [{"queue": "q", "id": "t"}]})
        waiting = {"id": "t", "newer_than": 0, "wait_ms": 60_000}
        for rid in range(2 * MAX_CONCURRENT_QUERIES):
            await caller.send(rid, "task", waiting)
        await caller.send(100, "claim", {"queues": ["q"]})
        replies = [await caller.reply() for _ in range(2 * MAX_CONCURRENT_QUERIES + 1)]
        assert {reply.rid for reply in replies} == {*range(2 * MAX_CONCURRENT_QUERIES), 100}
        assert {json.loads(reply.body).get("version", 1) for reply in replies} == {1}
        await caller.send(1, "task", waiting | {"newer_than": 1})
        await peer.half_close()
        assert problem(await caller.reply()).code == "unavailable"


@pytest.mark.asyncio
@pytest.mark.memory_only
async def test_call_claim_with_wait_times_out_empty() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        assert await caller.call("claim", {"queues": ["q"], "wait_ms": 1}) == {
            "index": 0,
            "tasks": [],
        }


@pytest.mark.asyncio
async def test_long_poll_over_waiter_limit_is_rejected() -> None:
    async with serving(limits=Limits(max_waiters=1)) as node, node.peer() as peer:
        caller = Caller(peer)
        await caller.send(1, "claim", {"queues": ["q"], "wait_ms": 60_000})
        await caller.send(2, "claim", {"queues": ["q"], "wait_ms": 60_000})
        reply = await caller.reply()
        assert (reply.rid, problem(reply).code) == (2, "too_busy")


@pytest.mark.asyncio
@pytest.mark.memory_only
async def test_call_with_idempotency_key_replays_response() -> None:
    async with serving() as node, node.peer() as peer:
        caller = Caller(peer)
        document = {"inserts": [{"queue": "q"}], "idempotency_key": "k"}
        first = await caller.call("modify", document)
        again = await caller.call("modify", document)
        assert again.pop("index") > first.pop("index")
        assert again == first
        document["inserts"].append({"queue": "other"})
        assert (await caller.refusal("modify", document)).code == "idempotency_key_reused"


@pytest.mark.asyncio
async def test_full_store_rejects_enq_and_can_be_drained() -> None:
    async with serving(limits=Limits(max_stored_bytes=403)) as node, node.peer() as peer:
        assert await say(peer, b"1 enq q 3 abc\n") == b"1 enqed q 1\n"
        await peer.send(b"2 enq q 3 abc\n3 deq q\n4 ack q 1\n")
        assert (await peer.line()).startswith(
            b"2 error store_full: the limit max_stored_bytes is 403"
        )
        assert await peer.lines(2) == [b"3 deqed q 1 3 abc\n", b"4 acked q 1\n"]


@pytest.mark.asyncio
async def test_call_refuses_messagepack() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(
            request_with_body(1, "call", "claim", msgspec.msgpack.encode({"queues": ["q"]}))
        )
        refusal = problem(await Caller(peer).reply())
    assert (refusal.code, refusal.detail) == ("bad_request", "the document is not JSON in UTF-8")
