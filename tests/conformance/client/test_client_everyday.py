"""What people do without a thought: ids that come again, nothing to finish, a task as JSON."""

import json

import pytest

from raftq import DependencyError


@pytest.mark.asyncio
async def test_late_done_does_not_delete_newer_task_with_same_id(client, cluster):
    await client.put("/a", "old", id="user-42")
    (stale,) = await client.claim("/a", lease=1)
    await cluster.pass_time(1_000)
    await client.delete(*await client.claim("/a"))
    again = await client.put("/a", "new", id="user-42")
    assert again.version > stale.version
    with pytest.raises(DependencyError):
        await client.delete(stale)
    assert [task.value for task in await client.tasks("/a")] == ["new"]


@pytest.mark.asyncio
async def test_done_delete_and_release_accept_no_tasks(client):
    await client.delete(*await client.claim("/none"))
    await client.delete()
    assert await client.release() == []


@pytest.mark.asyncio
async def test_task_to_dict_is_json_serializable(client):
    task = await client.put("/a", {"to": ["ada"]})
    document = json.loads(json.dumps(task.to_dict()))
    assert (document["id"], document["queue"], document["value"]) == (
        task.id,
        "/a",
        {"to": ["ada"]},
    )
    assert (await client.put("/a", b"\xff")).to_dict()["value_b64"] == "/w=="
