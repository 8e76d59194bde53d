"""The list of failures counts each dead letter once, and the filter of a row selects exactly its tasks."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.support.in_process.services import ask, other_shard, started
from tests.support.in_process.shard_pair import client_of

from raftq import AsyncClient, Insert
from raftq_cluster.backends.memory import MemoryBackend

pytestmark = pytest.mark.asyncio

QUEUE, DEAD = "/shop/mail", "/shop/mail/err"
LONG = "Refused: " + "and so on " * 25


@pytest_asyncio.fixture(params=["memory", "shard"])
async def service(request: pytest.FixtureRequest) -> AsyncIterator[object]:
    store = started(MemoryBackend()) if request.param == "memory" else other_shard("shop")
    async with store as service:
        yield service


async def move(client: AsyncClient, err: str, to: str = DEAD) -> None:
    task = await client.put(QUEUE, 1)
    await client.modify(changes=[task.change(queue=to, err=err)])


async def test_failures_count_every_dead_letter_as_the_total_does(service) -> None:
    async with client_of(service) as client:
        await move(client, "")
        await client.put(DEAD, 1)
        await move(client, "Boom")
        await client.put_many([Insert(DEAD, 1, err="Boom")])
        await move(client, "Bang", "/shop/parked")
        rows = await client.diagnostics.failures()
        assert sorted((row.origin, row.error, row.tasks) for row in rows) == [
            (QUEUE, "(no message)", 2), (QUEUE, "Bang", 1), (QUEUE, "Boom", 2),
        ]  # fmt: skip
        assert await client.diagnostics.failures(retried=True) == []
        assert (await ask(service, "job_counts", sort="tasks")).total.failed == 5


@pytest.mark.parametrize("verb", ["requeue", "delete_tasks"])
async def test_filter_of_a_failure_selects_only_its_tasks(service, verb: str) -> None:
    errors = ["", "Boom", f"{LONG}disk", f"{LONG}host", f"{LONG}disk {LONG}", f"{LONG}host {LONG}"]
    async with client_of(service) as client:
        for err in errors:
            await move(client, err)
            await client.put_many([Insert(DEAD, 1, err=err)])
        rows = await client.diagnostics.failures()
        assert len({row.example for row in rows}) == len(errors)
        while rows:
            row = rows.pop()
            assert (await client.diagnostics.failure(DEAD, row.error)).failure.tasks == 2
            await ask(service, verb, queue=row.queue, origin=row.origin, error=row.error)
            assert await client.diagnostics.failures() == rows


async def test_filter_for_no_message_spares_tasks_that_have_not_failed(service) -> None:
    async with client_of(service) as client:
        await client.put(QUEUE, 1)
        assert (await ask(service, "cancel", queue=QUEUE, error="(no message)")).results == []


async def test_problems_advise_a_requeue_of_only_the_tasks_without_a_message(service) -> None:
    async with client_of(service) as client:
        await move(client, "")
        (problem,) = (await ask(service, "problems")).problems
        assert problem.do.endswith(f"raftq requeue {DEAD} --error '(no message)'")
