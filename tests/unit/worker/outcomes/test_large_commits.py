"""A large commit that takes longer than a lease repeats no work. Time is virtual."""

import asyncio
from collections import Counter
from functools import wraps

import pytest
from tests.support.client.workers import crash, serving
from tests.support.seeded.loop import VirtualLoop
from tests.workflows.simulation import _Clock

import raftq
from raftq.testing.memory import MemoryQueue, node_of
from raftq.transport import failover
from raftq.wire.formats import decode, encode
from raftq.wire.raw_values import with_raw_values
from raftq_cluster.apis.verbs import VERBS

LARGE_BYTES = 5_000
LARGE = "x" * LARGE_BYTES
UPLOAD_S = 50  # a lease has 30 s


class SlowNode:
    """A channel to an in-memory node, which takes ``UPLOAD_S`` for each large request."""

    name = "a node"

    def __init__(self):
        self.queue = MemoryQueue(clock=_Clock())
        self.client = self.queue.async_client()
        transport = failover.Failover([self])
        self.slow = raftq.AsyncClient(transport=transport, clock=self.queue.clock, timeout=1)
        self.app = raftq.App("/shop", self.queue.client())
        self.uploads, self.runs = 0, Counter()

    async def send(self, verb, body, timeout_s):
        if len(body) > LARGE_BYTES:
            self.uploads += 1
            await asyncio.sleep(UPLOAD_S)
            assert timeout_s > UPLOAD_S
        document = decode(body, with_raw_values(VERBS[verb].request))
        index, reply = await node_of(self.queue).call(verb, document)
        return index, encode(reply)

    async def run(self, number):
        self.runs[number] += 1
        await asyncio.sleep(number)  # so that the commits are not merged
        return LARGE

    def enqueue(self, function, count):
        return [function.enqueue(number) for number in range(count)]


def virtual(test):
    @wraps(test)
    def run(**arguments):
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(test(**arguments))

    return run


@pytest.fixture(autouse=True)
def _small_uploads(monkeypatch):
    monkeypatch.setattr(failover, "LARGE_BYTES", LARGE_BYTES)


def job(node):
    @node.app.job(keep="1h")
    async def render(number: int) -> str:
        return await node.run(number)

    return render


def batch(node):
    @node.app.batch_job(size=4, keep="1h")
    async def render(numbers: list[int]) -> list[str]:
        return [(await node.run(it))[::2] for it in numbers]  # large only together

    return render


def workflow(node):
    async def step(number: int) -> str:
        return await node.run(number)

    async def pause() -> None:
        await asyncio.sleep(1)

    @node.app.workflow
    async def render(flow: raftq.AsyncFlow, number: int) -> str:
        result = await flow.step(step, number)
        flow.progress = "rendered"
        await flow.step(pause)
        return result

    return render


@pytest.mark.parametrize(("define", "uploads"), [(job, 4), (batch, 1), (workflow, 8)])
@virtual
async def test_worker_keeps_leases_during_large_commits(define, uploads):
    node = SlowNode()
    node.enqueue(define(node), 4)
    worker = node.app.worker(client=node.slow, concurrency=8)
    async with serving(worker):
        await asyncio.sleep((uploads + 1) * UPLOAD_S)
    assert (worker.stats.claimed, worker.stats.done, node.runs.total()) == (4, 4, 4)
    assert node.uploads == uploads


@virtual
async def test_worker_keeps_lease_during_large_write_and_then_shortens_it():
    async def handle(_task, context):
        context.change_value(LARGE)
        await asyncio.sleep(2 * UPLOAD_S)
        return raftq.Modification(inserts=[raftq.Insert("/out", LARGE)])

    node = SlowNode()
    await node.client.put("/in")
    worker = raftq.Worker(node.slow, "/in", handler=handle, concurrency=2)
    async with serving(worker):
        await asyncio.sleep(UPLOAD_S + 20)
        (task,) = await node.client.tasks("/in")
        assert (task.value, task.at - task.modified) == (LARGE, 30_000)
        await asyncio.sleep(2 * UPLOAD_S)
    assert (worker.stats.claimed, worker.stats.done, node.uploads) == (1, 1, 2)


@virtual
async def test_worker_extends_only_the_lease_of_the_commit_in_flight():
    node = SlowNode()
    node.enqueue(render := job(node), 3)
    worker = node.app.worker(client=node.slow, concurrency=3)
    async with serving(worker):
        await asyncio.sleep(UPLOAD_S - 1)
        tasks = await node.client.tasks(render.queue)
        crash(worker)
    assert sorted((it.at - it.modified) // 1_000 for it in tasks) == [30, 30, 150]


@virtual
async def test_worker_commits_no_result_of_a_job_that_was_cancelled_in_line():
    node = SlowNode()
    _, second = node.enqueue(render := job(node), 2)
    worker = node.app.worker(client=node.slow, concurrency=2)
    async with serving(worker):
        await asyncio.sleep(10)
        assert second.cancel()
        await asyncio.sleep(2 * UPLOAD_S)
    assert (worker.stats.done, worker.stats.lost) == (1, 1)
    assert await node.client.tasks(render.queue) == []


@virtual
async def test_stopped_worker_renews_no_lease_of_a_commit_in_line():
    node = SlowNode()
    node.enqueue(job(node), 3)
    worker = node.app.worker(client=node.slow, concurrency=3)
    running = asyncio.create_task(worker.serve())
    await asyncio.sleep(10)
    worker.stop_now()
    await asyncio.sleep(20)
    await running
    renewed = worker.stats.renewed
    await asyncio.sleep(3 * UPLOAD_S)
    assert worker.stats.renewed == renewed
