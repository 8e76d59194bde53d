"""``POST /v1/modify-and-claim``: two independent operations in one request, which is safe to retry."""

from collections import Counter
from typing import Any

import pytest
from tests.support.in_process.http_node import Peer, serving

from raftq import AsyncClient, Insert, Task, Worker
from raftq.transport.http import HttpChannel

pytestmark = pytest.mark.asyncio

PATH = "/v1/modify-and-claim"
KEY = ("Idempotency-Key", "key-1")
CLAIM: dict[str, Any] = {"claimant": "w", "queues": ["/a"]}


async def hold_one_of(peer: Peer, count: int, value: object = 0) -> dict[str, Any]:
    """Insert tasks and claim one. Return the modification that deletes it, and inserts ``value`` into /b."""
    await peer.ask("POST", "/v1/modify", document={"inserts": [{"queue": "/a"}] * count})
    (task,) = (await peer.ask("POST", "/v1/claim", document=CLAIM)).document()["tasks"]
    return {
        "claimant": "w",
        "deletes": [{"id": task["id"], "version": task["version"]}],
        "inserts": [{"queue": "/b", "value": value}],
    }


async def counts(peer: Peer) -> dict[str, tuple[int, int]]:
    queues = (await peer.ask("GET", "/v1/queues")).document()["queues"]
    return {queue["name"]: (queue["tasks"], queue["claimed"]) for queue in queues}


@pytest.mark.parametrize("value_bytes", [1, 10_000, 40_000])  # batched, direct, and scheduled
async def test_modify_and_claim_applies_both_once_despite_retry(value_bytes: int) -> None:
    async with serving() as node, node.peer() as peer:
        document = {"modify": await hold_one_of(peer, 3, "x" * value_bytes), "claim": CLAIM}
        first = (await peer.ask("POST", PATH, KEY, document=document)).document()
        second = (await peer.ask("POST", PATH, KEY, document=document)).document()
        assert await counts(peer) == {"/a": (2, 1), "/b": (1, 0)}
    assert first.keys() == {"modify", "claim"}
    assert second["modify"] == first["modify"]
    assert second["claim"]["tasks"][0]["id"] == first["claim"]["tasks"][0]["id"]


async def test_modify_and_claim_parts_can_be_retried_alone() -> None:
    async with serving() as node, node.peer() as peer:
        modify = await hold_one_of(peer, 3) | {"idempotency_key": "m"}
        both = await peer.ask("POST", PATH, KEY, document={"modify": modify, "claim": CLAIM})
        modified = await peer.ask("POST", "/v1/modify", document=modify)
        claim = CLAIM | {"idempotency_key": "key-1/claim", "wait_ms": 60_000}
        claimed = await peer.ask("POST", "/v1/claim", document=claim)
        assert await counts(peer) == {"/a": (2, 1), "/b": (1, 0)}
    assert modified.document() == both.document()["modify"]
    assert claimed.document()["tasks"][0]["id"] == both.document()["claim"]["tasks"][0]["id"]


async def test_modify_and_claim_acknowledges_at_once_if_no_task_is_ready() -> None:
    async with serving() as node, node.peer() as peer:
        document = {"modify": await hold_one_of(peer, 1), "claim": CLAIM}
        answer = await peer.ask("POST", PATH, document=document)
        assert await counts(peer) == {"/b": (1, 0)}
    assert answer.document()["claim"] == {"tasks": []}


async def test_modify_and_claim_claims_although_modification_is_refused() -> None:
    async with serving() as node, node.peer() as peer:
        modify = await hold_one_of(peer, 2) | {"claimant": "other"}
        answer = await peer.ask("POST", PATH, document={"modify": modify, "claim": CLAIM})
        assert await counts(peer) == {"/a": (2, 2)}
    assert answer.document().keys() == {"modify_error", "claim"}
    assert answer.document()["modify_error"]["failed"][0]["reason"] == "claimed"


async def test_modify_and_claim_modifies_although_claim_is_refused() -> None:
    async with serving() as node, node.peer() as peer:
        modify, claim = await hold_one_of(peer, 3), CLAIM | {"idempotency_key": "c"}
        await peer.ask("POST", "/v1/claim", document=claim | {"lease_ms": 60_000})
        answer = await peer.ask("POST", PATH, document={"modify": modify, "claim": claim})
        assert await counts(peer) == {"/a": (2, 1), "/b": (1, 0)}
    assert answer.document().keys() == {"modify", "claim_error"}
    assert answer.document()["claim_error"]["code"] == "idempotency_key_reused"


async def test_modify_and_claim_has_error_status_if_both_parts_fail_alike() -> None:
    async with serving() as node, node.peer() as peer:
        document = {"modify": await hold_one_of(peer, 2), "claim": CLAIM}
        node.service.drain()
        answer = await peer.ask("POST", PATH, document=document)
    assert (answer.status, answer.code) == (503, "unavailable")


@pytest.mark.parametrize(
    ("part", "field", "value"),
    [("claim", "wait_ms", 1), ("claim", "queues", ["a b"]), ("modify", "dry_run", True)],
)
async def test_modify_and_claim_applies_nothing_if_a_part_is_invalid(
    part: str, field: str, value: object
) -> None:
    async with serving() as node, node.peer() as peer:
        document = {"modify": await hold_one_of(peer, 2), "claim": CLAIM}
        document[part] = document[part] | {field: value}
        answer = await peer.ask("POST", PATH, document=document)
        assert await counts(peer) == {"/a": (2, 1)}
    assert (answer.code, answer.document()["field"]) == ("invalid", f"{part}.{field}")


async def test_worker_over_http_commits_and_claims_in_one_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    verbs, worked = Counter[str](), list[int]()
    send = HttpChannel._request

    async def count(channel: HttpChannel, verb: str, *arguments: Any) -> tuple[int, bytes]:
        verbs[verb] += 1
        return await send(channel, verb, *arguments)

    async def work(task: Task) -> None:
        worked.append(task.value)

    monkeypatch.setattr(HttpChannel, "_request", count)
    async with (
        serving() as node,
        AsyncClient("http://{}:{}".format(*node.server.address)) as client,
    ):
        await client.put_many(Insert("/a", number) for number in range(5))
        await Worker(client, "/a", handler=work, concurrency=1, max_tasks=5).serve()
        assert await client.tasks("/a") == []
    assert sorted(worked) == [0, 1, 2, 3, 4]
    assert verbs["modify_and_claim"] == 4
