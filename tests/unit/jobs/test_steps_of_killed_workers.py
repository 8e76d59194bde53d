"""Nothing is lost or stored twice if workers die just before or just after any of their requests.

The functions are generated randomly. Each step returns a new value whenever it runs, and the function records every
result that it gets, across all runs.
"""

import asyncio
from collections import Counter, defaultdict
from itertools import count
from random import Random
from typing import Any, Final, TypeAlias

import pytest
from tests.support.samples import bounded

from raftq import App, AsyncClient, CurrentJob, Unavailable, current_job
from raftq.testing import ManualClock, MemoryQueue
from raftq.worker.worker import LEASE_S

REQUESTS: Final = 8  # that change something; at one of them, a worker dies
DEATHS: Final = 3  # in a row; the next worker lives
ROUNDS: Final = 200
LEAVES: Final = ("step", "fails twice", "takes too long", "sleep", "ask")
Place: TypeAlias = tuple[str, int, Any]


def function_of(chance: Random, numbers: "count[int]", depth: int = 0) -> list[Place]:
    """Generate a function as a sequence of actions. Branches run concurrently."""
    kinds = (*LEAVES, "map", "branches", "branches") if depth < 2 else LEAVES
    return [
        (kind, next(numbers), [function_of(chance, numbers, depth + 1) for _ in range(2)])
        if kind == "branches"
        else (kind, next(numbers), chance.choice(["10s", "1h"]))
        for kind in chance.choices(kinds, k=chance.randint(1, 3))
    ]


class Flow:
    """A job with such a function."""

    def __init__(self, function: list[Place], app: App) -> None:
        self.seen: defaultdict[int, set[str]] = defaultdict(set)
        self._results = count()
        self._runs = Counter[int]()

        @app.job
        async def part(_number: int) -> int:
            return next(self._results)

        @app.job(keep="30d", attempts=0)
        async def flow() -> None:
            await self._play(current_job(), function)

        self._part, self.job = part, flow

    async def _play(self, job: CurrentJob, places: list[Place]) -> None:
        for kind, number, more in places:
            match kind:
                case "sleep":
                    got: Any = await job.asleep(more)
                case "ask":
                    got = await job.await_for(f"q{number}", timeout="2h")
                case "map":
                    got = await job.amap(self._part, [number, -number])
                case "branches":
                    got = await asyncio.gather(*[self._play(job, branch) for branch in more])
                case "takes too long":
                    try:
                        async with asyncio.timeout(0):
                            got = await job.astep(asyncio.sleep, 1)
                    except TimeoutError:
                        got = await job.astep(self._work, number, 0)
                case _:
                    got = await job.astep(self._work, number, 2 * (kind == "fails twice"))
            self.seen[number].add(repr(got))

    async def _work(self, number: int, failures: int) -> int:
        self._runs[number] += 1
        if self._runs[number] <= failures:
            raise ConnectionError
        return next(self._results)


class Mortal:
    """The connection of a worker that dies at one of its requests: from then on, no node hears of it."""

    def __init__(
        self, queue: MemoryQueue[ManualClock], dies_at: int, *, after_applying: bool
    ) -> None:
        self.has_died = asyncio.Event()
        self.is_buried = asyncio.Event()
        self._transport = queue.async_client()._calls._transport
        self._left = dies_at
        self._after_doing = after_applying

    async def call(self, verb: str, *args: Any, **kwargs: Any) -> Any:
        self._left -= verb == "modify"
        is_last = verb == "modify" and not self._left
        if not self.has_died.is_set() and not (is_last and not self._after_doing):
            answer = await self._transport.call(verb, *args, **kwargs)
            if not is_last:
                return answer
        self.has_died.set()
        await self.is_buried.wait()
        raise Unavailable("the worker is dead")

    async def close(self) -> None:
        """Nothing to close."""


@pytest.mark.asyncio
@pytest.mark.parametrize("seed", range(2 * REQUESTS * bounded(1, 200)))
@pytest.mark.slow
async def test_step_has_one_result_despite_worker_crashes(seed: int) -> None:
    chance, clock = Random(seed), ManualClock()
    queue = MemoryQueue(clock=clock)
    app = App("/killed", queue.client())
    flow = Flow(function_of(chance, count(1)), app)
    job = await flow.job.aenqueue()
    workers: list[tuple[Mortal, Any, asyncio.Task[None]]] = []
    try:
        for _ in range(ROUNDS):
            if not workers or workers[-1][0].has_died.is_set():
                dies_at = (seed + len(workers)) % REQUESTS + 1 if len(workers) < DEATHS else 0
                mortal = Mortal(queue, dies_at, after_applying=bool(seed & REQUESTS))
                worker = app.worker(client=AsyncClient(transport=mortal, clock=clock))
                workers.append((mortal, worker, asyncio.create_task(worker.serve())))
            await clock.advance(chance.choice([10_000, LEASE_S * 1_000 + 1_000, 3_600_000]))
            if (await job.astatus()).state == "finished":
                break
            await job.asend(f"q{chance.randint(1, 9)}", next(flow._results))
        await job.aresult()
        assert [results for results in flow.seen.values() if len(results) > 1] == []
    finally:
        for mortal, worker, _ in workers:
            mortal.is_buried.set()
            worker.stop_now()
        await clock.advance(10_000)
        await asyncio.gather(*[running for *_, running in workers])
