"""``completions`` and ``GET /v1/jobs/ID``: jobs for clients that do not know how a job is stored."""

import asyncio
from typing import Any

import pytest
from tests.support.in_process.http_node import Peer, serving

from raftq.wire.names import done_queue

pytestmark = pytest.mark.asyncio

KEY = ("Idempotency-Key", "key-1")
LARGE = 2**70 + 1  # no float has this value


async def claimed(peer: Peer, value: object) -> dict[str, Any]:
    """Insert the job "j" and claim it. Return the fields that its completion copies."""
    insert = {"queue": "/a", "id": "j", "value": value, "keep_ms": 60_000, "kind": "job"}
    await peer.ask("POST", "/v1/modify", document={"inserts": [insert]})
    (task,) = (await peer.ask("POST", "/v1/claim", document={"queues": ["/a"]})).document()["tasks"]
    return {name: task[name] for name in ("id", "version")}


async def job(peer: Peer, query: str = "") -> dict[str, Any]:
    document: dict[str, Any] = (await peer.ask("GET", f"/v1/jobs/j{query}")).document()
    return document


@pytest.mark.parametrize("value", [{"n": LARGE}, {"#": {"result": 1}}, None])
async def test_completion_stores_result_as_python_does_and_can_be_retried(value: object) -> None:
    async with serving() as node, node.peer() as peer:
        completion = await claimed(peer, value) | {"result": [LARGE]}
        first = await peer.ask("POST", "/v1/modify", KEY, document={"completions": [completion]})
        retry = await peer.ask("POST", "/v1/modify", KEY, document={"completions": [completion]})
        task = (await peer.ask("GET", "/v1/tasks/j")).document()
    assert (first.status, retry.body) == (200, first.body)
    assert (task["queue"], task["value"]) == (done_queue("/a"), value)
    assert task["result"] == {"value": [LARGE]}
    assert task["at"] - task["modified"] == 60_000


@pytest.mark.parametrize("keep_ms", [None, 7 * 86_400_000])
async def test_completion_keeps_job_and_its_key_as_the_function_says(keep_ms: int | None) -> None:
    record = {"namespace": "/raftq-functions", "key": "a", "value": {"keep_ms": keep_ms}}
    enqueue = {"inserts": [{"queue": "/a", "key": "page-7"}]}
    async with serving() as node, node.peer() as peer:
        await peer.ask("POST", "/v1/modify", document={"doc_inserts": [record]})
        await peer.ask("POST", "/v1/modify", document=enqueue)
        (task,) = (await peer.ask("POST", "/v1/claim", document={"queues": ["/a"]})).document()[
            "tasks"
        ]
        end = {"completions": [{"id": task["id"], "version": 1, "result": 7}]}
        first, retry = [await peer.ask("POST", "/v1/modify", KEY, document=end) for _ in range(2)]
        assert (first.status, retry.body) == (200, first.body)
        kept = (await peer.ask("GET", f"/v1/tasks?id={task['id']}")).document()["tasks"]
        (again,) = (await peer.ask("POST", "/v1/modify", document=enqueue)).document()["inserted"]
    assert [it["at"] - it["modified"] for it in kept] == ([keep_ms] if keep_ms else [])
    assert ("duplicate" in again) == bool(keep_ms)


async def test_completion_without_result_stores_null() -> None:
    """Clients take a missing result for one that was not kept."""
    async with serving() as node, node.peer() as peer:
        await peer.ask("POST", "/v1/modify", document={"completions": [await claimed(peer, {})]})
        assert (await job(peer))["result"] is None


async def test_completion_refuses_error_code_without_error() -> None:
    async with serving() as node, node.peer() as peer:
        completion = await claimed(peer, {}) | {"error_code": "rejected"}
        refused = await peer.ask("POST", "/v1/modify", document={"completions": [completion]})
    assert refused.code == "invalid"


async def test_completion_with_error_dead_letters_job() -> None:
    async with serving() as node, node.peer() as peer:
        completion = await claimed(peer, {"n": 1}) | {"error": "no such file"}
        both = {"completions": [completion | {"result": 1}]}
        assert (await peer.ask("POST", "/v1/modify", document=both)).code == "invalid"
        await peer.ask("POST", "/v1/modify", document={"completions": [completion]})
        assert await job(peer, "?wait_ms=60000") == {
            "id": "j",
            "queue": "/a",
            "state": "failed",
            "attempt": 1,
            "arguments": {"n": 1},
            "error": "no such file",
        }


@pytest.mark.parametrize(
    "follow_up",
    [{"inserts": [{"queue": "/b"}]}, {"doc_inserts": [{"namespace": "/b", "key": "k"}]}],
)
async def test_completion_of_cancelled_job_applies_no_follow_up(follow_up: dict[str, Any]) -> None:
    async with serving() as node, node.peer() as peer:
        completion = await claimed(peer, {}) | {"version": 2, "result": 7}
        await peer.ask("POST", "/v1/cancel", document={"ids": ["j"]})
        end = {"completions": [completion]}
        assert (await peer.ask("POST", "/v1/modify", document=end | follow_up)).code == "dependency"
        assert (await peer.ask("POST", "/v1/modify", document=end)).status == 200
        assert (await job(peer))["state"] == "cancelled"


async def test_job_waits_through_renewal_until_job_has_finished() -> None:
    async with serving() as node, node.peer() as peer, node.peer() as waiter:
        completion = await claimed(peer, {"n": 1}) | {"version": 2, "result": None}
        assert (await job(peer, "?wait_ms=1"))["state"] == "running"
        waiting = asyncio.create_task(job(waiter, "?wait_ms=300000"))
        await peer.ask("POST", "/v1/renew", document={"tasks": [{"id": "j", "version": 1}]})
        await peer.ask("POST", "/v1/modify", document={"completions": [completion]})
        finished = await waiting
    assert (finished["state"], finished["queue"], finished["result"]) == ("finished", "/a", None)


async def test_job_has_group_and_key_also_after_its_end() -> None:
    names = {"group": "acme", "key": "acme/7"}
    async with serving() as node, node.peer() as peer:
        insert = {"queue": "/a", "id": "j", "kind": "job", **names}
        await peer.ask("POST", "/v1/modify", document={"inserts": [insert]})
        waiting = await job(peer)
        await peer.ask("POST", "/v1/cancel", document={"ids": ["j"]})
        cancelled = await job(peer)
    assert [{name: it[name] for name in names} for it in (waiting, cancelled)] == [names, names]


async def test_job_reports_states_before_start_and_cancellation() -> None:
    async with serving() as node, node.peer() as peer:
        inserts = [{"queue": "/a", "id": "first"}, {"queue": "/a", "id": "j", "after": ["first"]}]
        await peer.ask("POST", "/v1/modify", document={"inserts": inserts})
        states = [(await job(peer))["state"]]
        for change in ({"delay_ms": 600_000}, {"delay_ms": 0}, {"cancel": "too late"}):
            version = (await peer.ask("GET", "/v1/tasks/j")).document()["version"]
            changes = [{"id": "j", "version": version, **change}]
            await peer.ask("POST", "/v1/modify", document={"changes": changes})
            states.append((await job(peer))["state"])
        assert (await job(peer))["error"] == "too late"
    assert states == ["blocked", "scheduled", "waiting", "cancelled"]
