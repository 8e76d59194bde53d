"""``/v1/failure`` reports the same common attributes on every backend."""

from pathlib import Path
from typing import Any

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.http_node import Node, Peer, serving
from tests.support.in_process.node import START_MS

pytestmark = [pytest.mark.asyncio, pytest.mark.every_store]
WHY = "/v1/failure?queue=/mail&error=Refused"


async def modify(peer: Peer, by: str, **parts: Any) -> None:
    answer = await peer.ask("POST", "/v1/modify", document={"claimant": by, **parts})
    assert answer.status == 200, answer


async def have_tasks_fail(node: Node, peer: Peer) -> None:
    """Let w1 fail four tasks that have something in common, and w2 complete others."""
    ids = [f"t{number}" for number in range(4)]
    alike = [
        {"queue": "/mail", "id": id_, "value": {"to": "ada", "lang": "en", "id": id_}, "group": "a"}
        for id_ in ids
    ]
    await modify(peer, "shop", inserts=alike)
    for number, id_ in enumerate(ids):
        err = f"Refused: order {number}\nTraceback"
        change = {"id": id_, "version": 0, "queue": "/mail/err", "delay_ms": 0, "err": err}
        await modify(peer, "w1", changes=[change])
        node.pass_time(1)
    other = {"queue": "/mail", "value": {"to": "bob", "lang": "en"}}
    await modify(peer, "shop", inserts=[other] * 10)
    claim = {"queues": ["/mail"], "claimant": "w2", "limit": 5}
    claimed = (await peer.ask("POST", "/v1/claim", document=claim)).document()["tasks"]
    done = [{"id": task["id"], "version": task["version"]} for task in claimed]
    await modify(peer, "w2", deletes=done)
    ended = await peer.ask("GET", "/v1/events?after=0&prefix=/mail&kind=done&wait_ms=60000")
    assert len(ended.document()["events"]) == 5


async def test_failure_reports_shared_traits() -> None:
    async with serving() as node, node.peer() as peer:
        node.pass_time(30_000)
        await have_tasks_fail(node, peer)
        told = (await peer.ask("GET", WHY)).document()
        gone = await peer.ask("GET", "/v1/failure?queue=/mail&error=other")
    first = told["failure"]["first"]
    assert told["failure"] | {"first": 0, "last": 0} == {
        "error": "Refused: order …", "queue": "/mail/err", "origin": "/mail", "tasks": 4,
        "first": 0, "last": 0, "examples": ["t3", "t2", "t1", "t0"], "example": "Refused: order 3",
    }  # fmt: skip
    assert (told["sampled"], told["others"]) == (4, 5)
    alike = {"tasks": 4, "of": 4, "others": 0, "others_of": 5}
    assert sorted(told["shared"], key=str) == [
        {"kind": "group", "name": "", "value": "a", **alike},
        {"kind": "value", "name": "to", "value": "ada", **alike},
        {"kind": "worker", "name": "", "value": "w1", **alike},
    ]
    assert first >= START_MS + 30_000
    assert (gone.status, gone.code) == (404, "task_not_found")


async def test_failure_reveals_only_readable_queues(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, ada=["all:*"], eve=["read:/mail/err"], bob=["read:/mail"])
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        ask = peer.ask

        async def as_ada(method: str, path: str, **fields: Any) -> Any:
            return await ask(method, path, bearer("ada"), **fields)

        peer.ask = as_ada  # type: ignore[method-assign]
        await have_tasks_fail(node, peer)
        seen = (await ask("GET", WHY, bearer("eve"))).document()
        hidden = await ask("GET", WHY, bearer("bob"))
    assert (seen["sampled"], seen["others"]) == (4, 0)
    assert {trait["kind"] for trait in seen["shared"]} == {"value", "group"}
    assert hidden.code == "task_not_found"


def bearer(name: str) -> tuple[str, str]:
    return "Authorization", f"Bearer {secret_of(name)}"
