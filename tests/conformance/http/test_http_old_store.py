"""A request may name any number that a response can show, also once the counters have outgrown 31 or 32 bits."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import ClientSession
from tests.support.in_process.http_node import Node, serving
from tests.support.in_process.node import ELSEWHERE, MEMORY, POSTGRES, RAFT, START_MS
from tests.support.state_machine.old_store import OLD_COUNTS, old_machine

from raftq import AsyncClient

pytestmark = [pytest.mark.asyncio, pytest.mark.slow, pytest.mark.parametrize("count", OLD_COUNTS)]
each_backend = pytest.mark.parametrize("store", [MEMORY, RAFT, POSTGRES], indirect=True)
each_store = pytest.mark.parametrize("store", [MEMORY, RAFT, POSTGRES, ELSEWHERE], indirect=True)
ROUNDS = 4  # enough for each counter to pass its power of two


@pytest_asyncio.fixture
async def node(store: str, count: int) -> AsyncIterator[Node]:
    del store  # it must be chosen before the node starts
    async with serving(state=old_machine(count, START_MS)) as node:
        yield node


async def call(node: Node, path: str, **document: Any) -> Any:
    """Send a POST request, or a GET request if there is no document. Return the response of a success."""
    async with node.peer() as peer:
        answer = await peer.ask("POST" if document else "GET", path, document=document or None)
    assert answer.status == 200, answer
    return answer.document()


def target(row: dict[str, Any]) -> dict[str, Any]:
    return {name: row[name] for name in ("namespace", "id", "version") if name in row}


@each_store
async def test_old_workflow_is_claimed_renewed_journaled_and_deleted(
    node: Node, count: int
) -> None:
    for end in range(count, count + ROUNDS):
        (task,) = (await call(node, "/v1/claim", queues=["/b"]))["tasks"]
        (task,) = (await call(node, "/v1/renew", tasks=[target(task)], lease_ms=9_000))["renewed"]
        run = {"id": "b", "claims": task["claims"]}
        assert task["claims"] == end + 1
        await call(node, "/v1/modify", posts=[{"id": "b", "name": "paid"}])
        reply = await call(
            node,
            "/v1/modify",
            appends=[run | {"position": end, "value": end}],
            emits=[run | {"offset": 0, "chunks": [end]}],
            trims=[{"id": "b", "log": "inbox", "position": end}],
            changes=[target(task) | {"delay_ms": 0, "seen": end + 1}],
        )
    (task,) = reply["changed"]
    version = task["version"]
    logs = await call(node, f"/v1/tasks/b/logs?journal={end}&inbox={end}&version={version}")
    assert [record["value"] for record in logs["journal"]["records"]] == [end]
    assert (logs["inbox"]["start"], logs["inbox"]["end"]) == (end, end + 1)
    stream = await call(node, f"/v1/tasks/b/stream?after={end}")
    assert stream["events"][-1]["value"] == end
    assert (await call(node, f"/v1/tasks/b?newer_than={version - 1}"))["version"] == version
    await call(node, "/v1/modify", deletes=[target(task) | {"force": True}])


@each_store
async def test_new_task_is_changed_and_completed(node: Node, count: int) -> None:
    (task,) = (await call(node, "/v1/modify", inserts=[{"queue": "/c", "id": "c"}]))["inserted"]
    for _ in range(ROUNDS):
        (task,) = (await call(node, "/v1/modify", changes=[target(task)]))["changed"]
    assert task["version"] == count + ROUNDS
    (task,) = (await call(node, "/v1/claim", queues=["/c"]))["tasks"]
    await call(node, "/v1/modify", depends=[target(task)])
    await call(node, "/v1/modify", completions=[target(task)])


@each_store
async def test_new_doc_is_changed_locked_and_deleted(node: Node, count: int) -> None:
    name = {"namespace": "/a", "key": "k"}
    (doc,) = (await call(node, "/v1/modify", doc_inserts=[name]))["docs_inserted"]
    for _ in range(ROUNDS):
        (doc,) = (await call(node, "/v1/modify", doc_changes=[target(doc)]))["docs_changed"]
    assert doc["version"] == count + ROUNDS
    await call(node, "/v1/modify", doc_depends=[target(doc)])
    lease = name | {"version": doc["version"], "lease_ms": 9_000}
    (locked,) = (await call(node, "/v1/modify", doc_leases=[lease]))["doc_sets"]
    await call(node, "/v1/modify", doc_deletes=[target(doc) | {"version": locked["version"]}])


@each_backend
async def test_events_continue_from_cursor(node: Node, count: int) -> None:
    for number in range(ROUNDS):
        cursor = (await call(node, "/v1/events"))["cursor"]
        await call(node, "/v1/modify", inserts=[{"queue": "/c", "id": f"t{number}"}])
        events = (await call(node, f"/v1/events?after={cursor}"))["events"]
        assert [event["id"] for event in events] == [f"t{number}"]
    assert node.backend.status().index >= count + ROUNDS


@each_backend
async def test_backup_restores_counters(node: Node, count: int) -> None:
    url = "http://{}:{}".format(*node.server.address)
    async with AsyncClient(url) as client, ClientSession(url, raise_for_status=True) as session:
        for _ in range(ROUNDS):
            (task,) = await client.claim("/a")
            task = await client.retry(task)
        file = await (await session.get("/v1/backup")).read()
        await client.claim("/a")
        await (await session.post("/v1/import?replace=true", data=file)).read()
        (task,) = await client.tasks("/a")
        assert (task.claims, task.attempt) == (count + ROUNDS, 2**31 - 1)
        await client.delete(task)
