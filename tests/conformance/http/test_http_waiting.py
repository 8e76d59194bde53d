"""Long polls: a claim blocks until a task is ready, and is cancelled when its client disconnects."""

import asyncio
from typing import Any

import pytest
from tests.support.in_process.http_node import Peer, request, serving
from tests.support.reference_cycles import no_cyclic_garbage

WAIT = {"queues": ["/a"], "wait_ms": 60_000, "claimant": "w1"}


async def insert(peer: Peer, **fields: Any) -> None:
    answer = await peer.ask("POST", "/v1/modify", document={"inserts": [{"queue": "/a", **fields}]})
    assert answer.status == 200


@pytest.mark.asyncio
async def test_long_poll_gets_inserted_task() -> None:
    async with serving() as node, node.peer() as waiting, node.peer() as peer:
        await waiting.send(request("POST", "/v1/claim", document=WAIT))
        await node.until_waiting()
        await insert(peer, id="t")
        answer = await waiting.answer()
    assert [task["id"] for task in answer.document()["tasks"]] == ["t"]


@pytest.mark.asyncio
async def test_long_poll_gets_delayed_task_on_arrival() -> None:
    async with serving() as node, node.peer() as waiting, node.peer() as peer:
        await insert(peer, id="t", delay_ms=5_000)
        await waiting.send(request("POST", "/v1/claim", document=WAIT))
        await node.until_waiting()
        node.pass_time(5_001)
        answer = await waiting.answer()
    assert [task["id"] for task in answer.document()["tasks"]] == ["t"]


@pytest.mark.asyncio
async def test_long_poll_gets_task_after_lease_expiry() -> None:
    async with serving() as node, node.peer() as waiting, node.peer() as peer:
        await insert(peer, id="t")
        await peer.ask("POST", "/v1/claim", document={"queues": ["/a"], "lease_ms": 3_000})
        await waiting.send(request("POST", "/v1/claim", document=WAIT))
        await node.until_waiting()
        node.pass_time(10_000)
        answer = await waiting.answer()
    (task,) = answer.document()["tasks"]
    assert (task["id"], task["claimant"], task["claims"]) == ("t", "w1", 2)


@pytest.mark.asyncio
async def test_long_poll_times_out_empty() -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("POST", "/v1/claim", document={**WAIT, "wait_ms": 1})
    assert answer.document() == {"tasks": []}


@pytest.mark.asyncio
async def test_long_poll_retry_returns_gone_if_its_tasks_are_gone() -> None:
    keyed = {**WAIT, "idempotency_key": "k"}
    async with serving() as node, node.peer() as peer:
        await insert(peer, id="t")
        first = await peer.ask("POST", "/v1/claim", document=keyed)
        again = await peer.ask("POST", "/v1/claim", document=keyed)
        delete = {"claimant": "w1", "deletes": [{"id": "t", "version": 1}]}
        await peer.ask("POST", "/v1/modify", document=delete)
        await insert(peer)
        gone = await peer.ask("POST", "/v1/claim", document=keyed)
    assert again.document() == first.document()
    assert gone.document() == {"tasks": [], "gone": True}


@pytest.mark.asyncio
async def test_long_poll_ends_on_disconnect_and_takes_no_task() -> None:
    async with serving() as node, node.peer() as gone, node.peer() as peer:
        await gone.send(request("POST", "/v1/claim", document=WAIT))
        await node.until_waiting()
        gone.close()
        await node.until_waiting(0)
        await insert(peer, id="t")
        answer = await peer.ask("GET", "/v1/tasks/t")
    assert answer.document()["claims"] == 0


@pytest.mark.asyncio
async def test_requests_are_served_beside_100_long_polls() -> None:
    async with serving() as node, node.peer() as peer:
        peers = [node.peer() for _ in range(100)]
        for waiting in peers:
            await waiting.__aenter__()
            await waiting.send(request("POST", "/v1/claim", document=WAIT))
        await node.until_waiting(100)
        for _ in peers:
            await insert(peer)
        answers = await asyncio.gather(*(waiting.answer() for waiting in peers))
        for waiting in peers:
            waiting.close()
    claimed = [task["id"] for answer in answers for task in answer.document()["tasks"]]
    assert len(set(claimed)) == len(claimed) == 100


@pytest.mark.asyncio
async def test_task_watch_reports_change_and_deletion(store: str) -> None:
    async with serving() as node, node.peer() as waiting, node.peer() as peer:
        await insert(peer, id="t")
        version = (await peer.ask("GET", "/v1/tasks/t")).document()["version"]
        same = await peer.ask("GET", f"/v1/tasks/t?newer_than={version}&wait_ms=1")
        assert same.document()["version"] == version
        watch = f"/v1/tasks/t?newer_than={version}&wait_ms=60000"
        await waiting.send(request("GET", watch))
        claim = {"queues": ["/a"], "claimant": "w1"}
        (task,) = (await peer.ask("POST", "/v1/claim", document=claim)).document()["tasks"]
        claimed = task | {"claimed_at": task["modified"], "state": "running"}
        assert (await waiting.answer()).document() == claimed, store
        await waiting.send(
            request("GET", f"/v1/tasks/t?newer_than={task['version']}&wait_ms=60000")
        )
        deletes = [{"id": "t", "version": task["version"]}]
        await peer.ask("POST", "/v1/modify", document={"claimant": "w1", "deletes": deletes})
        assert (await waiting.answer()).code == "task_not_found"


@pytest.mark.asyncio
async def test_docs_watch_reports_only_inserted_and_changed_docs(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq_cluster.service.events.feed.RECHECK_S", 3_600)
    async with serving() as node, node.peer() as waiting, node.peer() as peer:
        path, version = "/v1/docs?namespace=/n&id=a&id=b&known_version=-1&known_version=", -1
        for part in ("doc_inserts", "doc_changes"):
            await waiting.send(request("GET", f"{path}{version}&wait_ms=60000"))
            assert (await peer.ask("GET", f"{path}{version}&wait_ms=1")).document() == {"docs": []}
            fields = {"key": "k"} if version < 0 else {"version": version}
            write = {"namespace": "/n", "id": "b", "value": part, **fields}
            await peer.ask("POST", "/v1/modify", document={part: [write]})
            async with asyncio.timeout(30):
                (doc,) = (await waiting.answer()).document()["docs"]
            assert doc["value"] == part, store
            version = doc["version"]
        for query in ("wait_ms=1", "wait_ms=1&limit=200" + "&id=a" * 101, "known_version=1"):
            assert (await peer.ask("GET", f"/v1/docs?namespace=/n&{query}")).code == "invalid"


@pytest.mark.asyncio
async def test_task_watch_returns_unavailable_on_node_stop() -> None:
    async with serving() as node, node.peer() as waiting, node.peer() as peer:
        await insert(peer, id="t")
        await waiting.send(request("GET", "/v1/tasks/t?newer_than=0&wait_ms=60000"))
        await peer.ask("GET", "/v1/time")
        await node.server.stop(drain_s=20)
        assert (await waiting.answer()).code == "unavailable"


@pytest.mark.asyncio
async def test_busy_worker_is_marked_ended_on_disconnect() -> None:
    async with serving() as node, node.peer() as busy, node.peer() as peer:
        await busy.send(request("POST", "/v1/claim", document={**WAIT, "limit": 0}))
        await node.until_waiting()
        busy.close()
        await node.until_waiting(0)
        (worker,) = (await peer.ask("GET", "/v1/workers")).document()["workers"]
    assert (worker["name"], worker["ended_at"]) == ("w1", node.clock.now_ms)


@pytest.mark.asyncio
async def test_abandoned_long_poll_leaves_no_reference_cycle() -> None:
    with no_cyclic_garbage("raftq_cluster.servers.http.connection"):
        async with serving() as node, node.peer() as gone:
            await gone.send(request("POST", "/v1/claim", document=WAIT))
            await node.until_waiting()
            gone.close()
            await node.until_waiting(0)
