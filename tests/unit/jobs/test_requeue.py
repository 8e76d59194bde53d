"""Requeuing failed jobs, from any client and by key, on an in-memory node."""

from collections.abc import Iterator
from functools import partial

import pytest
from tests.unit.jobs.memory_worker import working_on

from raftq import App, InvalidRequest, Job
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue

clock = ManualClock()
queue = MemoryQueue(clock=clock)
working = partial(working_on, queue, clock)

app = App("/requeued", queue.client())


@app.job(keep="1h")
def total(amounts: list[int]) -> int:
    return sum(amounts)


@app.job(order="priority")
def send_mail(to: str) -> None: ...


@pytest.fixture(autouse=True)
def empty() -> Iterator[None]:
    yield
    with queue.client() as client:
        for found in client.queues():
            client.delete(*client.tasks(found.name, limit=1_000))


@pytest.mark.asyncio
@pytest.mark.parametrize("how", ["the client", "a change, as over HTTP"])
@pytest.mark.real_time
async def test_requeue_runs_job_dead_lettered_by_node(how: str) -> None:
    job = await total.options(expires="10m").aenqueue([1, 2])
    async with queue.async_client() as client:
        await client.configure(total.queue, max_expired_leases=1)
        await client.claim(total.queue, lease=1)  # by a worker that dies
        clock.jump(600_001)
        assert (await job.astatus()).state == "failed"
        if how == "the client":
            await client.requeue(total.dead_letter_queue)
        else:
            (task,) = await client.tasks(total.dead_letter_queue)
            await client.modify(changes=[task.change(queue=task.origin, attempt=0, err="")])
        await client.configure(total.queue)
        async with working(app):
            await clock.advance(0)
            assert (await job.astatus()).state == "finished"


def test_requeue_makes_scheduled_job_due_and_ignores_blocked_one() -> None:
    first = send_mail.options(delay="1h").enqueue("ada")
    blocked = send_mail.options(after=[first]).enqueue("ada")
    for job in (blocked, first):
        job.requeue()
    assert (first.status().state, blocked.status().state) == ("waiting", "blocked")


def test_enqueue_over_failed_job_applies_new_priority_and_group() -> None:
    with queue.client() as client:
        client.dead_letter(client.task(send_mail.options(key="k").enqueue("ada").id))
        later = send_mail.options(key="k", priority=3, group="u1").enqueue("bob")
        task = client.task(later.id)
    assert (later.is_new, task.queue, task.priority, task.group) == (True, send_mail.queue, 3, "u1")


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_requeue_refuses_job_whose_argument_has_expired(is_cancelled: bool) -> None:
    app = App("/shop")

    @app.job(keep="1m")
    def price() -> int:
        return 7

    @app.job(keep="1d")
    def bill(priced: Job[int]) -> int:
        return priced.result()

    with InMemoryApp(app) as jobs:
        priced = price.enqueue()
        jobs.advance()
        job = bill.enqueue(priced)
        if is_cancelled:
            job.cancel()
        jobs.advance("3h")
        app.client.configure("/shop/*")  # any write lets the cluster collect
        jobs.advance("1m")
        before = job.status()
        with pytest.raises(InvalidRequest, match=f"{priced.id}.* is no longer kept"):
            job.requeue()
        assert job.status() == before
