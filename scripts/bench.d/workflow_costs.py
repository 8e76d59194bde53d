"""What a workflow costs a Raft node in memory and log entries.

usage: workflow_costs.py [--scale FRACTION]

Memory is marginal: the slope of the node's anonymous resident memory over 10,000 workflows, after a warm-up that fills
its buffers and caches.
"""

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster
from process_usage import anonymous_bytes

WORKFLOWS: Final = 10_000
SAMPLES: Final = 20
WARM_UP_SAMPLES: Final = 4
STEPS: Final = 10
CHILDREN: Final = 200
CONCURRENCY: Final = 100
LEASE: Final = "10m"  # so that no renewal is counted
FINISHED: Final = "memory of a finished workflow, ten results of 2 KB"
WAITING: Final = "memory of a waiting workflow, ten small steps"
PER_CHILD: Final = "log entries per child, one at a time"


async def large(number: int) -> str:
    return f"{number:02000}"


async def small(number: int) -> int:
    return number


async def finished(flow: raftq.AsyncFlow) -> None:
    for number in range(STEPS):
        await flow.step(large, number)


async def waiting(flow: raftq.AsyncFlow) -> None:
    for number in range(STEPS):
        await flow.step(small, number)
    await flow.receive("approval")


@asynccontextmanager
async def serving(app: raftq.App) -> AsyncIterator[None]:
    worker = app.worker(concurrency=CONCURRENCY, lease=LEASE)
    running = asyncio.create_task(worker.serve())
    try:
        yield
    finally:
        worker.stop()
        await running


async def until_idle(client: raftq.AsyncClient, queue: str) -> None:
    while any(row.ready or row.claimed for row in await client.queues(exact=[queue])):  # noqa: ASYNC110
        await asyncio.sleep(0.1)


async def marginal_bytes(cluster: LocalCluster, body: Any, count: int) -> float:
    app = raftq.App("/bench", cluster.text_url())
    batch = max(1, count // SAMPLES)
    function = app.workflow(body)
    samples = []
    async with serving(app), raftq.AsyncClient(cluster.text_url()) as client:
        for _ in range(WARM_UP_SAMPLES + SAMPLES):
            await asyncio.gather(*[function.aenqueue() for _ in range(batch)])
            await until_idle(client, function.queue)
            samples.append(anonymous_bytes(cluster["n1"].pid))
        if failed := await client.tasks(function.queue + "/err", limit=1):
            raise SystemExit(f"a workflow has failed: {failed[0].err}")
    measured = samples[WARM_UP_SAMPLES - 1 :]
    return statistics.linear_regression(range(len(measured)), measured).slope / batch


def applied_index(cluster: LocalCluster) -> float:
    lines = cluster.page("n1", "/metrics").splitlines()
    return next(
        float(line.split()[-1]) for line in lines if line.startswith("raftq_raft_applied_index")
    )


async def entries_per_child(cluster: LocalCluster) -> float:
    app = raftq.App("/bench", cluster.text_url())
    child = app.job(small)

    @app.workflow
    async def parent(flow: raftq.AsyncFlow, children: int) -> None:
        for number in range(children):
            await flow.child(child, number)

    entries = []
    async with serving(app):
        for children in (1, 1, 1 + CHILDREN):  # the first run includes the worker's start
            before = applied_index(cluster)
            await (await parent.aenqueue(children)).aresult()
            entries.append(applied_index(cluster) - before)
    return (entries[2] - entries[1]) / CHILDREN


def measure(count: int) -> dict[str, float]:
    """Return the figures of the version that this process has imported. Each has a node of its own."""
    figures = {}
    for name, body in ((FINISHED, finished), (WAITING, waiting), (PER_CHILD, None)):
        with (
            tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
            LocalCluster(Path(folder) / "data", 1) as cluster,
        ):
            figures[name] = asyncio.run(
                marginal_bytes(cluster, body, count) if body else entries_per_child(cluster)
            )
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the workflows")
    given = parser.parse_args()
    rows = [
        {
            "name": name,
            "value": value,
            "unit": "entries" if name == PER_CHILD else "B",
            "better": "lower",
        }
        for name, value in measure(round(WORKFLOWS * given.scale)).items()
    ]
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
