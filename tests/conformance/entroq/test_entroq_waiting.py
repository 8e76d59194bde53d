"""``claim/wait``, and ``Claim`` of Connect: held as long as the caller stays, whatever happens, and no longer."""

import asyncio
from typing import Any

import pytest
from tests.support.in_process.http_node import Peer, serving
from tests.support.protocols.entroq_peer import Entroq, entroq, task_id

from raftq_cluster.core.outcomes import Claimed, NotDone
from raftq_cluster.dialects.entroq import handlers, protojson, retries
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import STOPPING

pytestmark = pytest.mark.asyncio

WAYS = pytest.mark.parametrize("path", ["/api/v0/claim/wait", "/api.EntroQ/Claim"])
REQUEST = {"claimantId": "me", "queues": ["/q", "/r"], "durationMs": "30000", "pollMs": "30000"}


async def insert(eq: Entroq, queue: str = "/q") -> str:
    return str((await eq.modify(inserts=[eq.insert(queue)]))["inserted"][0]["id"])


async def wait(peer: Peer, path: str) -> Any:
    return await peer.ask("POST", path, document=REQUEST)


@WAYS
async def test_claim_wait_outlasts_internal_waits_and_keeps_connection(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "WAIT_MS", 1)  # a thousand waits a second, sequentially
    async with serving() as node, entroq(node) as eq, node.peer() as peer:
        for queue in ("/q", "/r"):
            waiting = asyncio.create_task(wait(peer, path))
            await node.until_waiting()
            done, _ = await asyncio.wait([waiting], timeout=0.05)
            assert not done
            id_ = await insert(eq, queue)
            answer = await waiting
            assert (answer.status, answer.document()["task"]["id"]) == (200, id_)
        await node.until_waiting(0)


@WAYS
async def test_claim_wait_is_dropped_immediately_on_disconnect(path: str) -> None:
    async with serving() as node, entroq(node) as eq:
        for _ in range(3):
            async with node.peer() as gone, node.peer() as stays:
                first = asyncio.create_task(wait(gone, path))
                await node.until_waiting(1)
                second = asyncio.create_task(wait(stays, path))
                await node.until_waiting(2)
                gone.close()
                await node.until_waiting(1)
                id_ = await insert(eq)
                task = (await second).document()["task"]
                assert (task["id"], task["claims"], task["version"]) == (id_, 1, 1)
                with pytest.raises(asyncio.IncompleteReadError):
                    await first


@WAYS
async def test_claim_wait_releases_task_racing_disconnect(path: str) -> None:
    async with serving() as node, entroq(node) as eq:
        for _ in range(20):
            async with node.peer() as gone:
                waiting = asyncio.create_task(wait(gone, path))
                await node.until_waiting()
                inserting = asyncio.create_task(insert(eq))
                gone.close()
                id_ = await inserting
                await asyncio.wait([waiting])
                await node.until_waiting(0)
            async with asyncio.timeout(30):
                while (task := await eq.try_claim("/q")) is None:
                    await asyncio.sleep(0)
            assert task["id"] == id_
            await eq.modify(deletes=[{"id": id_, "version": task["version"], "queue": "/q"}])
            waiting.cancelled() or waiting.exception()


class ScriptedService:
    """Returns outcomes in turn."""

    tenant = ""

    def __init__(self, *outcomes: Any) -> None:
        self.outcomes = list(outcomes)
        self.keys: list[str] = []
        self.waits_ms: list[int] = []

    async def wait_claim(self, claim: Any, wait_ms: int) -> tuple[int, Any]:
        self.keys.append(claim.header.key)
        self.waits_ms.append(wait_ms)
        return 1, self.outcomes.pop(0)


async def claimed_by(service: ScriptedService) -> Any:
    message = protojson.CLAIM.read({"queues": ["/q"], "claimantId": "me"})
    call = handlers.Call(retries.RetryingCaller(), service, 2, None)  # type: ignore[arg-type]
    return await handlers.claim(call, message)


async def test_claim_wait_survives_leader_change_and_keeps_key_when_in_doubt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(retries, "RETRY_BACKOFF_S", 0.0)
    async with serving() as node, entroq(node) as eq:
        await insert(eq)
        operation = handlers.claim_of(protojson.CLAIM.read({"queues": ["/q"]}), "k")
        _, (outcome,) = await node.service.run([operation])
    lost = NotDone("outcome_unknown")
    service = ScriptedService(NotDone("unavailable"), Claimed(()), lost, lost, outcome)
    assert (await claimed_by(service))["task"]["queue"] == "/q"
    first, second = service.keys[0], service.keys[2]
    assert first != second
    assert service.keys == [first, first, second, second, second]
    long, short = retries.WAIT_MS, retries.RETRY_WAIT_MS
    assert service.waits_ms == [long, short, long, short, short]


async def test_claim_wait_continues_if_task_of_lost_response_is_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The response was lost, the lease ended, others did the task: the key remembers a claim of nothing."""
    monkeypatch.setattr(retries, "RETRY_BACKOFF_S", 0.0)
    async with serving() as node, entroq(node) as eq:
        service, lost = node.service, [True]

        class Losing:
            tenant = ""

            async def wait_claim(self, claim: Any, wait_ms: int) -> tuple[int, Any]:
                if not lost:
                    return await service.wait_claim(claim, wait_ms)
                lost.clear()
                index, _ = await service.run([claim])
                (task,) = await eq.tasks(queue="/q")
                await eq.modify(deletes=[task_id(task)])
                return index, NotDone("outcome_unknown")

        await insert(eq)
        waiting = asyncio.create_task(claimed_by(Losing()))  # type: ignore[arg-type] # as much as is needed
        await node.until_waiting()
        id_ = await insert(eq)
        assert (await asyncio.wait_for(waiting, 30))["task"]["id"] == id_


async def test_claim_wait_fails_after_retry_timeout_without_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(retries, "RETRY_TIMEOUT_S", 0.0)
    with pytest.raises(Refusal, match="nobody leads"):
        await claimed_by(ScriptedService(NotDone("unavailable", "nobody leads")))


async def test_claim_wait_ends_immediately_on_node_stop() -> None:
    with pytest.raises(Refusal, match="stopping"):
        await claimed_by(ScriptedService(Claimed(()), STOPPING))
