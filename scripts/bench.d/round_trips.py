"""Count the round trips between nodes that an application waits for, with the leader or a follower first in its URL.

usage: round_trips.py

Three nodes reach each other through proxies. Each operation is timed without a delay, and with 80 ms for a round trip.
The difference divided by that delay is the count, so CPU time cancels out. Counts are good to about 0.1.
"""

import asyncio
import json
import random
import sys
import tempfile
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from time import monotonic
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster, SlowProxy

DELAY_S: Final = 0.08
SLOTS: Final = 16


async def now() -> float:
    return monotonic()


async def nap() -> tuple[float, float]:
    began_s = monotonic()
    await asyncio.sleep(random.uniform(0.05, 0.35))
    return began_s, monotonic()


async def steps(flow: raftq.AsyncFlow) -> list[tuple[float, float]]:
    return [await flow.step(nap) for _ in range(6)]


async def signalled(flow: raftq.AsyncFlow) -> float:
    await flow.receive("go")
    return await flow.step(now)


class Operations:
    """Each method returns the seconds that one operation takes."""

    def __init__(self, url: str) -> None:
        async def children(flow: raftq.AsyncFlow) -> list[float]:
            return [await flow.child(child) for _ in range(8)]

        self.app = app = raftq.App("/bench", url, timeout=60)
        child = app.job(now)
        self._nap = app.job(keep="1h")(nap)
        self._steps = app.workflow(steps)
        self._signalled = app.workflow(signalled)
        self._children = app.workflow(children)
        self._unserved = raftq.App("/unserved", app.client).job(now)

    async def enqueue(self) -> float:
        async def timed_enqueue() -> float:
            await asyncio.sleep(random.uniform(0, 2))
            began_s = monotonic()
            await self._unserved.aenqueue()
            return monotonic() - began_s

        return median(await asyncio.gather(*[timed_enqueue() for _ in range(200)]))

    async def step(self) -> float:
        flows = await asyncio.gather(*[self._steps.aenqueue() for _ in range(12)])
        runs = await asyncio.gather(*[flow.aresult() for flow in flows])
        return median(start - end for run in runs for (_, end), (start, _) in pairwise(run))

    async def empty_slot(self) -> float:
        async with self.app.batch():
            jobs = [await self._nap.aenqueue() for _ in range(10 * SLOTS)]
        await asyncio.to_thread(self.app.client.wait_empty, self._nap.queue)
        spans = await asyncio.gather(*[job.aresult() for job in jobs])
        starts = sorted(span[0] for span in spans)
        ends = sorted(span[1] for span in spans)
        return mean(start - end for start, end in zip(starts[SLOTS:], ends, strict=False))

    async def signal(self) -> float:
        times_s = []
        for flow in [await self._signalled.aenqueue() for _ in range(5)]:
            await asyncio.sleep(0.4)  # wait until the workflow is suspended and the worker is idle
            began_s = monotonic()
            await flow.asend("go")
            times_s.append(await flow.aresult() - began_s)
        return median(times_s)

    async def child(self) -> float:
        starts = await (await self._children.aenqueue()).aresult()
        return median(after - before for before, after in pairwise(starts))


OPERATIONS: Final = {
    "enqueue, among others": Operations.enqueue,
    "workflow step, among others": Operations.step,
    "empty slot between two jobs": Operations.empty_slot,
    "from a signal to the next step": Operations.signal,
    "flow.child, one after another": Operations.child,
}


async def count(url: str) -> dict[str, float]:
    operations = Operations(url)
    counts = {}
    worker = operations.app.worker(concurrency=SLOTS)
    serving = asyncio.create_task(worker.serve())
    for name, measure in OPERATIONS.items():
        SlowProxy.delay_s = 0.0
        near_s = await measure(operations)
        SlowProxy.delay_s = DELAY_S
        counts[name] = (await measure(operations) - near_s) / DELAY_S
    worker.stop()
    await serving
    return counts


async def main() -> None:
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-bench-"))
        cluster = LocalCluster(Path(folder) / "data", 0)
        stack.callback(cluster.kill)
        cluster.add_behind([await stack.enter_async_context(SlowProxy(0)) for _ in range(3)])
        await asyncio.to_thread(cluster.start)
        figures = []
        for role, choose in ("leader", cluster.leader), ("follower", cluster.follower):
            first = await asyncio.to_thread(choose)
            counts = await count(cluster.text_url(first, *cluster.nodes.keys() - {first}))
            figures += [
                {"name": f"{name}, {role} first", "value": value, "unit": "round trips", "better": "lower"}
                for name, value in counts.items()
            ]  # fmt: skip
    print(json.dumps(figures))


if __name__ == "__main__":
    asyncio.run(main())
