"""Compare a message of a topic with direct inserts: its latency, and the CPU time that it costs the leader.

usage: topics.py [--scale FRACTION]

Everything runs on three nodes, and alternates between the things that it compares. The targets:

- at most 3 times an enqueue's latency, from the request to the start of a job on a waiting worker;
- at most 3.5 times the CPU time of three inserts, for a message with three subscribers;
- at most 1.2 times the CPU time for each copy, with 100 subscribers against 10.

``scripts/bench jobs --beside COMMIT`` shows what an app without topics pays.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from time import monotonic
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s

SAMPLES: Final = 300  # of each latency
COPIES: Final = 30_000  # in each round
ROUNDS: Final = 5
BATCH: Final = 100  # inserts in one request
HISTORY_S: Final = 0.5  # by then, the node has written the records of the messages


async def latencies_s(url: str, samples: int) -> tuple[float, float]:
    """Return the median time until a job starts, after an enqueue and after a publish."""
    app = raftq.App("/latency", url)
    starts = asyncio.Queue[float]()

    @app.topic
    def paid(order: int) -> None: ...

    @app.job(on=paid)
    async def ship(order: int) -> None:  # noqa: ARG001 - the field of the message
        starts.put_nowait(monotonic())

    worker = app.worker()
    serving = asyncio.create_task(worker.serve())
    await asyncio.to_thread(app.client.subscriptions.add, paid.queue, ship.queue)
    times_s: tuple[list[float], list[float]] = [], []
    for order in range(samples):
        for send, found in zip((ship.aenqueue, paid.apublish), times_s, strict=True):
            await asyncio.sleep(0.02)  # the worker waits again
            began_s = monotonic()
            await send(order)
            found.append(await starts.get() - began_s)
    worker.stop()
    await serving
    return median(times_s[0]), median(times_s[1])


async def round_s(
    client: raftq.AsyncClient, pid: int, targets: Sequence[str], queues: Sequence[str], copies: int
) -> float:
    """Insert into ``targets`` until ``queues`` have ``copies`` tasks, and return the CPU time for each of those."""
    orders = copies // len(queues)
    inserts = [
        raftq.Insert(target, {"order": order}) for order in range(orders) for target in targets
    ]
    began_s = cpu_s(pid)
    for at in range(0, len(inserts), BATCH):
        await client.put_many(inserts[at : at + BATCH])
    if targets != queues:
        await client.wait_empty(targets[0])
    await asyncio.sleep(HISTORY_S)
    used_s = cpu_s(pid) - began_s
    for queue in queues:
        assert await client.delete_tasks(queue=queue) == orders
    return used_s / (orders * len(queues))


async def copy_costs_s(url: str, pid: int, copies: int) -> list[float]:
    """Return the CPU time of a direct insert, and that of a copy with 3, 10 and 100 subscribers."""
    async with raftq.AsyncClient(url) as client:
        queues = [f"/cost/job{number}" for number in range(100)]
        cases = [(queues[:3], queues[:3])]
        for count in (3, 10, 100):
            cases.append(([f"/cost/raftq-topics/to{count}"], queues[:count]))
            for queue in queues[:count]:
                await client.subscriptions.add(cases[-1][0][0], queue)
        rounds = [
            [await round_s(client, pid, *case, copies) for case in cases] for _ in range(ROUNDS)
        ]
    return [median(times_s) for times_s in zip(*rounds, strict=True)]


def ratio(name: str, first_s: float, second_s: float) -> dict[str, object]:
    note = f"{first_s * 1e6:,.0f} and {second_s * 1e6:,.0f} µs"
    value = round(first_s / second_s, 2)
    return {"name": name, "value": value, "unit": "x", "better": "lower", "note": note}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    figures = []
    with tempfile.TemporaryDirectory() as folder, LocalCluster(Path(folder) / "data") as cluster:
        leader = cluster.leader()
        enqueue_s, publish_s = asyncio.run(
            latencies_s(cluster.text_url(leader), round(SAMPLES * scale))
        )
        figures.append(ratio("latency, publish ÷ enqueue", publish_s, enqueue_s))
        pid = cluster.nodes[leader].pid
        direct_s, three_s, ten_s, hundred_s = asyncio.run(
            copy_costs_s(cluster.text_url(leader), pid, round(COPIES * scale))
        )
    figures.append(ratio("CPU, a message ÷ three inserts", 3 * three_s, 3 * direct_s))
    figures.append(ratio("CPU of a copy, 100 subscribers ÷ 10", hundred_s, ten_s))
    print(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
