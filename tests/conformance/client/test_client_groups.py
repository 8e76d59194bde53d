"""Groups of tasks, over every way a client reaches a cluster."""

import pytest

from raftq import Insert, InvalidRequest


@pytest.mark.asyncio
async def test_claim_serves_groups_round_robin_within_limit(client):
    await client.configure("q", order="fifo", max_running_per_group=2)
    await client.put_many([Insert("q", number, group="aaab"[number]) for number in range(4)])
    put = await client.put("q", 4)
    assert (put.group, (await client.task(put.id)).group) == ("", "")
    claimed = await client.claim("q", limit=9)
    assert [(task.value, task.group) for task in claimed] == [(0, "a"), (3, "b"), (4, ""), (1, "a")]
    assert await client.claim("q") == []
    (waiting,) = await client.tasks("q", state="ready")
    reason = await client.reason(waiting.id)
    assert reason.text == "2 tasks of the group a are running, which is its concurrency limit"
    with pytest.raises(InvalidRequest):
        await client.put("q", 1, group="a b")
