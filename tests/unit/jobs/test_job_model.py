"""Random actions on jobs, with real workers and the real state machine, compared with the table in the manual.

Responses get lost, producers die after their first write, and workers crash. The mutants are bugs that raftq has had.
For a longer search, set ``RAFTQ_MODEL_EPISODES``.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any, NamedTuple

import pytest
from tests.support.client.job_model import (
    ATTEMPTS,
    BACKOFF_MS,
    EXPIRES_MS,
    GONE,
    TABLE,
    JobModel,
    ModelJob,
)
from tests.support.waiting import until

from raftq import (
    App,
    AsyncClient,
    DependencyError,
    Insert,
    InvalidRequest,
    Job,
    OutcomeUnknown,
    Reject,
    RetryError,
    Task,
    Worker,
)
from raftq.jobs import enqueue, functions
from raftq.jobs.handler import handler_of
from raftq.jobs.worker_setup import handle_jobs
from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.documents import Document, Reply
from raftq.wire.names import done_queue

EPISODES = int(os.environ.get("RAFTQ_MODEL_EPISODES", "35"))
STEPS = 50
QUEUE = "/shop/step"


class LossyQueue(MemoryQueue[ManualClock]):
    """Loses a third of the responses to writes. The request then arrives again, as a real transport retries it."""

    def __init__(self, seed: int) -> None:
        super().__init__(clock=ManualClock(), seed=seed)
        self._random = Random(seed)
        self.crashed: set[str] = set()  # the workers whose requests no longer arrive

    async def _call(self, verb: str, document: Document) -> tuple[int, Reply]:
        if (getattr(document, "by", "") or getattr(document, "claimant", "")) in self.crashed:
            raise InvalidRequest("the worker is dead")
        response = await super()._call(verb, document)
        if verb in {"modify", "claim"} and self._random.random() < 1 / 3:
            return await super()._call(verb, document)
        return response


class Run(NamedTuple):
    worker: "asyncio.Task[None]"
    outcome: "asyncio.Future[str]"
    results: list[int]  # of the jobs among its arguments


class Episode:
    """Applies each action to the cluster and to the model."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.model = JobModel()
        self.queue = LossyQueue(seed)
        self.client = self.queue.async_client("operator")
        self.app = App("/shop", self.queue.client("producer"))
        self.handles: dict[ModelJob, Job[int]] = {}
        self.runs: dict[int, Run] = {}  # by the job's number
        self.log = [f"seed {seed}"]
        self._workers: list[asyncio.Task[None]] = []

        # Neither a limit nor a ``max_delay`` that never binds may change anything.
        self._limit = self.app.limit("partner", max_running=STEPS) if seed % 2 else None

        @self.app.job(keep="300d", attempts=ATTEMPTS, uses=self._limit)
        async def step(number: int, parents: list[Job[int]]) -> int:
            results = [parent.result() for parent in parents]
            outcome = asyncio.get_running_loop().create_future()
            self.runs[number] = Run(self._workers[-1], outcome, results)
            if await outcome == "rejection":
                raise Reject("declined")
            if outcome.result() == "failure":
                raise RetryError("busy", delay=BACKOFF_MS / 1_000)
            return number

        self.step = step

    async def run(self) -> None:
        actions = [self.enqueue, self.start, self.stop] * 3 + [self.operate] * 2 + [self.wait]
        await self.client.configure(QUEUE, order="fifo")  # so that a seed determines the episode
        if self._limit is not None:
            await self.client.configure(self._limit.path, shared=True, max_running=STEPS)
            await self.client.configure(QUEUE, uses=self._limit.path)
        try:
            for _ in range(STEPS):
                await self.random.choice(actions)()
                await self.compare()
        except AssertionError as error:
            error.add_note("\n".join(self.log))
            raise
        finally:
            for worker in self._workers:
                worker.cancel()
            await asyncio.gather(*self._workers, return_exceptions=True)
            await self.client.close()
            self.app.client.close()

    async def enqueue(self) -> None:
        pick, model = self.random.choice, self.model
        key, action = pick("abcd"), pick(("enqueue", "enqueue", "replace"))
        cyclic = model.with_dependents(key)
        others = [job for job in model.jobs if job.state != GONE and job not in cyclic]
        others = [job for job in others if model.awaited(job, "end") not in cyclic]
        new = ModelJob(
            number=len(self.log),
            key=key,
            needs=pick(("success", "success", "result", "end")),
            dependencies=others[-3:][: pick((0, 1))],
            delay_ms=pick((0, 0, 0, BACKOFF_MS)),
            expires=pick((False, True)),
        )
        self.log.append(f"{action} {new} after {[job.number for job in new.dependencies]}")
        expected = model.enqueue(new, action)
        dies = self.random.random() < 0.2
        if dies:
            self.queue.fail_next("modify", OutcomeUnknown("the producer dies"), after_applying=True)
        with suppress(OutcomeUnknown):
            job = await self._send(new, action)
            assert job.is_new == (expected is new)
        *_, latest = await self.client.tasks(QUEUE, key=key) or [None]
        assert latest is not None
        assert dies or job.id == latest.id
        self.handles.setdefault(expected, self.step.job(id=latest.id))

    async def _send(self, new: ModelJob, action: str) -> Job[int]:
        handles = [self.handles[job] for job in new.dependencies]
        parents, after = (handles, []) if new.needs == "result" else ([], handles)
        is_debounce = action == "replace" and new.delay_ms and not handles
        function = self.step.options(
            key=new.key,
            replace=action == "replace",
            after=after,
            after_any_end=new.needs == "end",
            delay=new.delay_ms / 1_000,
            max_delay="300d" if is_debounce else None,
            headers={"number": str(new.number)},
            expires=EXPIRES_MS / 1_000 if new.expires else None,
        )
        return await function.aenqueue(new.number, parents)

    async def operate(self) -> None:
        jobs = [job for job in self.model.jobs if job.state != GONE]
        if not jobs:
            return
        # Choose the state first, so that rare ones get their turn.
        state = self.random.choice(sorted({job.state for job in jobs}))
        job = self.random.choice([job for job in jobs if job.state == state])
        action, handle = self.random.choice(("cancel", "requeue", "delete")), self.handles[job]
        self.log.append(f"{action} {job}")
        is_accepted = True
        try:
            if action == "cancel":
                is_accepted = await handle.acancel()
            elif action == "requeue":
                await handle.arequeue()
            else:
                await self.client.delete(await self.client.task(handle.id))
        except (InvalidRequest, DependencyError):
            is_accepted = False
        assert is_accepted == getattr(self.model, action)(job)

    async def wait(self) -> None:
        ms = self.random.choice((EXPIRES_MS, EXPIRES_MS, BACKOFF_MS))
        self.log.append(f"wait {ms} ms")
        self._pass_time(ms)

    def _pass_time(self, ms: int) -> None:
        self.queue.clock.jump(ms)
        self.model.pass_time(ms)

    async def start(self) -> None:
        """Start a worker for one job. Its lease outlasts the episode, so it ends only when the test says so."""
        ready = {self.handles[job].id: job for job in self.model.jobs if job.state == "waiting"}
        if not ready:
            return
        claimed: list[ModelJob] = []
        run_job: Any = handler_of(self.step, [])

        async def handler(task: Task, context: Any) -> Any:
            claimed.append(ready[task.id])
            return await run_job(task, context)

        client = self.queue.async_client(f"worker-{len(self._workers)}")
        worker = Worker(client, QUEUE, max_tasks=1, lease="7d", clock=ManualClock())
        handle_jobs(worker, self.step, handler, None)
        self._workers.append(serving := asyncio.create_task(worker.serve()))
        await until(lambda: serving.done() or (claimed and claimed[0].number in self.runs))
        (job,) = claimed
        self.log.append(f"start {job}")
        run = self.runs.get(job.number)
        assert (run and run.results) == self.model.claim(job)

    async def stop(self) -> None:
        running = [job for job in self.model.jobs if job.is_held]
        if not running:
            return
        job = self.random.choice(running)
        outcome = self.random.choice(
            ("success", "success", "failure", "failure", "rejection", "rejection", "crash")
        )
        self.log.append(f"{outcome} of {job}")
        run = self.runs.pop(job.number)
        if outcome == "crash":
            task = await self.client.task(self.handles[job].id)
            await self.client.modify(changes=[task.change(lease="1s")], claimant=task.claimant)
            self.queue.crashed.add(task.claimant)
            run.worker.cancel()
            await asyncio.wait({run.worker})
            self._pass_time(1_000)
        else:
            run.outcome.set_result(outcome)
            await run.worker
        self.model.stop(job, outcome)

    async def compare(self) -> None:
        ids = [handle.id for handle in self.handles.values()]
        tasks = {task.id: task for task in await self.client.tasks(id=ids)} if ids else {}
        for job, handle in self.handles.items():
            task = tasks.get(handle.id)
            assert (task is None) == (job.state == GONE), job
            if task is not None:
                state = task.state
                expected = job.state
                assert (state, task.value["number"]) == (expected, job.number), job
                assert task.headers == {"number": str(job.number)}, job
                assert job.has_ended() or task.attempt == job.attempt, job
        assert len(tasks) == sum(queue.tasks for queue in await self.client.queues())


async def search() -> set[tuple[str, str]]:
    """Run all episodes, and return the cells of the table that they have applied."""
    visited: set[tuple[str, str]] = set()
    for seed in range(EPISODES):
        episode = Episode(seed)
        await episode.run()
        visited |= episode.model.visited
    return visited


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.real_time
async def test_jobs_follow_every_cell_of_the_table() -> None:
    assert await search() == set(TABLE)


async def ends_failed_job_first(client: AsyncClient, old: Task, insert: Insert) -> Insert:
    """Replacing a job takes two requests, and the first looks like its end to the dependents."""
    if old.origin:
        await client.modify(changes=[old.change(queue=done_queue(QUEUE), delay=0)])
        await client.delete(await client.task(old.id))
    return insert


async def restarts_job_in_backoff(_client: AsyncClient, old: Task, insert: Insert) -> Insert:
    """A duplicate cancels the backoff and resets the attempts."""
    return replace(insert, if_key_exists="replace") if old.err and not old.claimant else insert


async def reuses_id_of_finished_job(client: AsyncClient, old: Task, insert: Insert) -> Insert:
    """All uses of a key have one id, so a dependent can get the result of a later one."""
    if insert.if_key_exists != "replace" or not old.result:
        return insert
    await client.delete(old)
    return replace(insert, id=old.id)


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize(
    "mutant", [ends_failed_job_first, restarts_job_in_backoff, reuses_id_of_finished_job]
)
@pytest.mark.weekly
@pytest.mark.real_time
async def test_model_catches_mutant(
    mutant: Callable[[AsyncClient, Task, Insert], Awaitable[Insert]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def send(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
        for old in (await client.tasks(QUEUE, key=insert.key))[-1:]:
            insert = await mutant(client, old, insert)
        await enqueue.send(client, job, insert)

    monkeypatch.setattr(functions, "send", send)
    with pytest.raises(AssertionError):
        await search()
