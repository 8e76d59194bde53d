"""The lists and counts of jobs at their limits. ``tests/conformance/jobs`` has their pages and filters."""

import pytest

from raftq import Insert

pytestmark = pytest.mark.asyncio


async def test_job_counts_are_complete_for_a_function_at_the_limit(client):
    for queue in ("/mail/a", "/mail/b"):
        await client.dead_letter(await client.put(queue), "boom")
        await client.put_many([Insert(queue)] * 3)
    (counts,) = await client.jobs.counts(limit=1)
    assert (counts.name, counts.waiting, counts.failed) == ("/mail/a", 3, 1)


async def test_jobs_lists_failed_tasks_in_dead_letter_queues_of_any_name(client):
    for queue in ("/shop/x", "/shop/y"):
        await client.dead_letter(await client.put("/shop/a"), "boom", queue=queue)
    assert len((await client.jobs.list("/shop", state="failed")).tasks) == 2
