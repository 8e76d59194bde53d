"""Requests about one lease overlap in pairs, with and without a later claim of the task.

``raftq.worker.leases.leases`` lists the kinds of requests. A test delays one of them, and starts another meanwhile.
"""

import asyncio
from contextlib import asynccontextmanager
from itertools import permutations, product
from unittest.mock import ANY

import pytest
from tests.support.client.workers import serving

from raftq import AsyncClient, Insert, Modification, OutcomeUnknown, Worker
from raftq.testing.memory import _MemoryTransport
from raftq.transport.api import UPLOAD_MODE, UploadNeeded
from raftq.wire.formats import encode
from raftq.worker.leases import os_threads
from raftq.worker.leases.blocked_loop import FallbackRenewer
from raftq.worker.outcomes import retry_policy
from raftq.worker.worker import control_of

pytestmark = pytest.mark.asyncio

LARGE = "x" * 2_000
LEASE_MS = 30_000
LONGEST_LEASE_MS = 200_000  # more than the lease of a large request


class Delay:
    """Holds up one request: on its way to the node, on its way back, or with an unknown outcome."""

    def __init__(self, where):
        self.where = where
        self.over = asyncio.Event()


class Network(_MemoryTransport):
    """A transport to the in-memory node. ``delays`` has the delay for the next request of a verb."""

    def __init__(self, queue):
        super().__init__(queue)
        self.delays = {}
        self.claims = asyncio.Semaphore(1)  # how many claims may reach the node
        self._unknown = {}  # the delays of the requests with an unknown outcome, by idempotency key

    async def call(self, verb, document, reply_type, **timeouts):
        if UPLOAD_MODE.get() == "raise" and (size := len(encode(document))) > len(LARGE):
            raise UploadNeeded(size)
        if verb == "claim" and document.limit:
            await self.claims.acquire()
        key = getattr(document, "idempotency_key", "")
        unknown = OutcomeUnknown("the connection broke", idempotency_key=key)
        if key in self._unknown and not self._unknown[key].over.is_set():
            raise unknown
        delay = self.delays.pop(verb, Delay("nowhere"))
        if delay.where == "request":
            await delay.over.wait()
        if delay.where == "unknown":
            self._unknown[key] = delay
        try:
            return await super().call(verb, document, reply_type, **timeouts)
        finally:
            if delay.where == "response":
                await delay.over.wait()
            if delay.where == "unknown":
                raise unknown

    def delay(self, verb, where):
        self.delays[verb] = Delay(where)
        return self.delays[verb]


class Run:
    """One call of the handler. Its methods start the requests about its lease."""

    def __init__(self, services, network, task):
        self._services, self._network = services, network
        self._leases = services.leases
        (self.lease,) = [lease for lease in self._leases.table if lease.context.task is task]
        self.result = asyncio.get_running_loop().create_future()
        self.requests = []
        # What the node must have in the end.
        self.progress, self.expired_leases = task.job_header or None, task.expired_leases

    def renew(self):
        self._services.clock.jump(LEASE_MS // 2)

    def write(self, padding=""):
        self.progress = {"progress": f"written{padding}"}
        self.lease.channel.change_contents(job_header=self.progress)

    def write_large(self):
        self.write(LARGE)

    def write_count(self):
        self.expired_leases = 5
        self._start(self._leases.writer.write_expired_leases(self.lease, 5))

    def write_with_journal(self):
        async def commit(change):
            outcome = asyncio.Queue()
            self._services.commits.submit(Modification(changes=[change]), outcome.put_nowait)
            return await outcome.get()

        self.progress = {"progress": "in the journal"}
        self._start(self._leases.writer.write_with(self.lease.context.task, self.progress, commit))

    def write_with_journal_and_cancel(self):
        self.write_with_journal()
        asyncio.get_running_loop().call_soon(self.requests.pop().cancel)
        self.progress = ANY

    def fall_back(self):
        def open_client():
            return AsyncClient(claimant="me", transport=self._network, clock=self._services.clock)

        async def renew(taken):
            renewed = await fallback._renew(taken) if taken else []
            self._leases.table.end_fallback(taken, renewed)
            self._leases.table.resume_after_fallback()

        fallback = FallbackRenewer(self._leases.table, LEASE_MS / 1_000, open_client)
        self._start(renew(self._leases.table.begin_fallback(0)))

    def commit(self, padding=""):
        if not self.result.done():
            result = Insert("results", [self.lease.context.task.claims, padding])
            self.result.set_result(Modification(inserts=[result]))

    def commit_large(self):
        self.commit(LARGE)

    def _start(self, request):
        self.requests.append(asyncio.ensure_future(request))


# Each request, with the verb at which it is delayed. A large request first extends its lease with a renewal.
REQUESTS = {
    "renewal": (Run.renew, "renew"),
    "write": (Run.write, "modify"),
    "count": (Run.write_count, "modify"),
    "journal": (Run.write_with_journal, "modify"),
    "cancelled_journal": (Run.write_with_journal_and_cancel, "modify"),
    "large_write": (Run.write_large, "modify"),
    "fallback": (Run.fall_back, "renew"),
    "commit": (Run.commit, "modify"),
    "extension": (Run.commit_large, "renew"),
    "large_commit": (Run.commit_large, "modify"),
}
COMMITS = ("commit", "extension", "large_commit")


class Scene:
    """A worker with one task. Its first claim has expired, so that it has a count of expired leases to keep."""

    def __init__(self, queue, *, is_job):
        self.clock, self.network, self.runs = queue.clock, Network(queue), []
        self.other = queue.async_client("other")
        client = AsyncClient(claimant="me", transport=self.network, clock=self.clock)
        self.worker = Worker(client, "q", concurrency=2)
        control_of(self.worker).handle("q", self._handle, follows_changes=is_job)

    async def _handle(self, task):
        self.runs.append(run := Run(control_of(self.worker).services, self.network, task))
        return await run.result

    async def start(self, name, where="nowhere"):
        """Start a request of the latest run. Return the event that ends its delay."""
        start, verb = REQUESTS[name]
        delay = self.network.delay(verb, where)
        start(self.runs[-1])
        await self.clock.advance(1_000)  # the interval between writes
        return delay.over

    # The next three methods claim the task again. Each returns the event that ends the delay of its last request.

    async def finish_in_other_worker(self):
        (task,) = await self.other.claim("q")
        result = Insert("results", [task.claims])
        await self.other.modify(changes=[task.change(queue="done")], inserts=[result])
        return asyncio.Event()

    async def claim_again_and_write(self):
        (await self.claim_again_with_late_response()).set()
        await self.wait(0)
        return await self.start("write", "request")

    async def claim_again_with_late_response(self):
        delay = self.network.delay("claim", "response")
        self.network.claims.release()
        await self.wait(0)
        return delay.over

    async def finish(self):
        """Check that the latest run keeps its lease and its writes, and then let it commit."""
        await self.wait(LEASE_MS // 6)  # for retries
        run = self.runs[-1]
        if not run.result.done():
            for _ in range(3):
                await self.wait(LEASE_MS // 2)
            (task,) = await self.other.tasks("q")
            assert 0 < task.at - self.clock.time_ms() <= LEASE_MS
            assert (task.job_header or None) == run.progress
            assert task.expired_leases == run.expired_leases
            run.commit()
            await self.wait(0)
        await asyncio.gather(*run.requests)

    async def wait(self, ms):
        self.clock.jump(ms)
        await self.clock.advance(0)

    async def results(self):
        """Return the numbers of the claims that have stored a result."""
        assert await self.other.tasks("q") == []
        return [task.value[0] for task in await self.other.tasks("results")]


@asynccontextmanager
async def running(queue, *, is_job):
    scene = Scene(queue, is_job=is_job)
    await scene.other.put("q")
    await scene.other.claim("q", lease=1)
    await scene.wait(2_000)
    async with serving(scene.worker):
        await scene.wait(0)
        yield scene


@pytest.fixture(autouse=True)
def _no_thread_jitter_or_suspect(monkeypatch):
    monkeypatch.setattr(os_threads, "start_daemon", lambda *_: None)
    monkeypatch.setattr("raftq.transport.backoff.random.random", lambda: 1.0)
    monkeypatch.setattr(retry_policy, "SUSPECT_EXPIRED_LEASES", 10)


def pairs():
    """Yield the pairs that can overlap. Once a handler has ended, only background requests can follow."""
    for first, second in permutations(REQUESTS, 2):
        if first == "cancelled_journal" or second == "extension":
            continue  # like the pair with "journal" or "large_commit"
        if first not in COMMITS or second in ("renewal", "write", "fallback"):
            yield first, second


@pytest.mark.parametrize("where", ["request", "response", "unknown"])
@pytest.mark.parametrize(("first", "second"), list(pairs()))
async def test_worker_runs_task_once_although_two_requests_overlap(queue, first, second, where):
    """A job would recover from an outdated version, so the task is a plain one unless it has a journal."""
    async with running(queue, is_job="journal" in first + second) as scene:
        delay = await scene.start(first, where)
        assert not scene.network.delays, "the first request was not sent"
        await scene.start(second)
        delay.set()
        await scene.finish()
        assert await scene.results() == [2]
        assert (scene.worker.stats.claimed, scene.worker.stats.done) == (1, 1)


def overtaken_requests():
    """Yield a request, where it is delayed until its lease has expired, and whether a large commit waits for it."""
    for first, where in product(REQUESTS, ("request", "response")):
        if first not in (*COMMITS, "cancelled_journal"):
            yield first, where, False
            yield first, where, True
        elif first in COMMITS and (where == "request" or first == "extension"):
            yield first, where, False


@pytest.mark.parametrize(
    "claim",
    [
        Scene.finish_in_other_worker,
        Scene.claim_again_and_write,
        Scene.claim_again_with_late_response,
    ],
)
@pytest.mark.parametrize(("first", "where", "has_ended"), list(overtaken_requests()))
async def test_worker_leaves_task_to_its_later_claim(queue, first, where, has_ended, claim):
    """Only a job reads its task's version after a conflict, and so could take that of the later claim."""
    async with running(queue, is_job=True) as scene:
        delay = await scene.start(first, where)
        if has_ended:
            await scene.start("large_commit")
        await scene.wait(LONGEST_LEASE_MS)
        later_delay = await claim(scene)
        delay.set()
        await scene.wait(0)
        scene.runs[0].commit()
        await scene.wait(0)
        later_delay.set()
        await scene.finish()
        assert await scene.results() == [3]
        assert scene.worker.stats.lost == 1


async def test_write_with_of_an_old_run_writes_nothing_for_the_later_claim(queue):
    async with running(queue, is_job=True) as scene:
        delay = await scene.start("renewal", "response")
        await scene.wait(LONGEST_LEASE_MS)
        (await scene.claim_again_with_late_response()).set()
        await scene.wait(0)
        scene.runs[0].write_with_journal()
        delay.set()
        await scene.finish()
        assert await scene.runs[0].requests[0] is False
