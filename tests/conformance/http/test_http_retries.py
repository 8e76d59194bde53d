"""A worker with only HTTP: the retry policy of its queue, and progress in its renewals."""

from typing import Any

import pytest
from tests.support.in_process.http_node import Peer, serving

pytestmark = pytest.mark.asyncio

KEY = ("Idempotency-Key", "key-1")


async def post(peer: Peer, verb: str, *headers: tuple[str, str], **fields: Any) -> Any:
    return (await peer.ask("POST", f"/v1/{verb}", *headers, document=fields)).document()


async def claimed(peer: Peer, **fields: Any) -> dict[str, Any]:
    """Insert the task "t" and claim it. Return its id and version."""
    await post(peer, "modify", inserts=[{"queue": "/a", "id": "t", **fields}])
    await post(peer, "claim", queues=["/a"])
    return {"id": "t", "version": 1}


async def stored(peer: Peer) -> Any:
    return (await peer.ask("GET", "/v1/tasks/t")).document()


async def test_retry_runs_task_again_with_its_progress_until_the_last_attempt() -> None:
    async with serving() as node, node.peer() as peer:
        policy = {"pattern": "/a", "attempts": 2, "backoff_ms": 20}
        await peer.ask("PUT", "/v1/settings", document=policy)
        renewal = await claimed(peer) | {"progress": {"pct": 40}}
        (task,) = (await post(peer, "renew", tasks=[renewal]))["renewed"]
        failure = {"id": "t", "version": task["version"], "error": "busy", "retry": True}
        first, again = [await post(peer, "modify", KEY, completions=[failure]) for _ in range(2)]
        assert first == again
        assert not (await post(peer, "claim", queues=["/a"]))["tasks"]
        node.pass_time(20)
        (task,) = (await post(peer, "claim", queues=["/a"]))["tasks"]
        assert (task["attempt"], task["err"]) == (1, "busy")
        assert task["job_header"] == {"progress": {"pct": 40}}
        await post(peer, "modify", completions=[failure | {"version": task["version"]}])
        job = (await peer.ask("GET", "/v1/jobs/t")).document()
    assert (job["state"], job["attempt"], job["progress"]) == ("failed", 2, {"pct": 40})


@pytest.mark.memory_only
@pytest.mark.one_shard
@pytest.mark.parametrize(
    ("part", "fields"),
    [("completions", {}), ("changes", {"complete": True}), ("changes", {"err": "busy"})],
)
async def test_retry_needs_a_completion_with_an_error(part: str, fields: dict[str, Any]) -> None:
    async with serving() as node, node.peer() as peer:
        request = {part: [await claimed(peer) | fields | {"retry": True}]}
        refused = await post(peer, "modify", **request)
    assert (refused["code"], refused["detail"][:11]) == ("invalid", "retry needs")


async def test_renew_keeps_other_header_fields_and_can_be_repeated_with_its_key() -> None:
    async with serving() as node, node.peer() as peer:
        renewal = await claimed(peer, job_header={"mine": 2**70 + 1}) | {"progress": 1}
        first, again = [await post(peer, "renew", KEY, tasks=[renewal]) for _ in range(2)]
        other = await post(peer, "renew", KEY, tasks=[renewal | {"progress": 2}])
        task = await stored(peer)
    assert first == again
    assert "dropped_progress" not in first
    assert other["code"] == "idempotency_key_reused"
    assert task["job_header"] == {"mine": 2**70 + 1, "progress": 1}
    assert [task[name] for name in ("version", "at")] == [3, first["renewed"][0]["at"]]
    assert first["renewed"][0]["version"] == 3


@pytest.mark.memory_only
async def test_renew_stores_the_progress_of_each_task_that_it_renews() -> None:
    ids = [f"t{number}" for number in range(20)]
    async with serving() as node, node.peer() as peer:
        await post(peer, "modify", inserts=[{"queue": "/a", "id": id_} for id_ in ids])
        await post(peer, "claim", queues=["/a"], limit=20)
        tasks: list[Any] = [{"id": id_, "version": 1, "progress": id_} for id_ in ids]
        tasks[0]["version"] = 7
        del tasks[1]["progress"]
        reply = await post(peer, "renew", tasks=tasks)
        listed = (await peer.ask("GET", "/v1/tasks?queue=/a")).document()["tasks"]
    assert reply["lost"] == [{"id": "t0", "reason": "version"}]
    assert [task["version"] for task in reply["renewed"]] == [2] + [3] * 18
    progress = {task["id"]: task["job_header"] for task in listed if "job_header" in task}
    assert progress == {id_: {"progress": id_} for id_ in ids[2:]}


@pytest.mark.memory_only
@pytest.mark.one_shard
async def test_renew_refuses_large_progress_before_it_renews() -> None:
    async with serving() as node, node.peer() as peer:
        task = await claimed(peer)
        refused = await post(peer, "renew", tasks=[task | {"progress": "x" * 299}])
        accepted = await post(peer, "renew", tasks=[task | {"progress": "x" * 298}])
    assert (refused["code"], refused["field"]) == ("too_large", "tasks[0].progress")
    assert accepted["renewed"][0]["version"] == 3


@pytest.mark.memory_only
@pytest.mark.one_shard
async def test_progress_does_not_hide_a_poison_task() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.ask("PUT", "/v1/settings", document={"pattern": "/a", "max_expired_leases": 2})
        await post(peer, "modify", inserts=[{"queue": "/a", "id": "t"}])
        for _ in range(2):
            (task,) = (await post(peer, "claim", queues=["/a"]))["tasks"]
            renewal = {"id": "t", "version": task["version"], "progress": 1}
            await post(peer, "renew", tasks=[renewal], lease_ms=5_000)
            node.pass_time(5_000)
        await post(peer, "modify", inserts=[{"queue": "/b"}])
        assert (await stored(peer))["queue"] == "/a/err"


@pytest.mark.memory_only
@pytest.mark.one_shard
async def test_renew_with_progress_tells_the_worker_of_a_cancellation() -> None:
    async with serving() as node, node.peer() as peer:
        renewal = await claimed(peer, kind="job") | {"progress": 1}
        await post(peer, "cancel", ids=["t"])
        (task,) = (await post(peer, "renew", tasks=[renewal]))["renewed"]
        assert task["cancelled"]
        failure = {"id": "t", "version": task["version"], "error": "stopped", "retry": True}
        await post(peer, "modify", completions=[failure])
        assert (await stored(peer))["state"] == "cancelled"
