"""Measure pickup latency: a worker long-polls one node, and a task is inserted through another.

usage: long_poll.py [--nodes N] [--times N]

One worker waits at a time, and the cluster is idle otherwise. The time runs from the request of the insert until the
worker has the task.
"""

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from local_cluster import LocalCluster
from raftq import AsyncClient

QUEUE = "/bench/long-poll"
WAIT_S = 60
IDLE_S = 0.02


async def measure(addresses: list[str], times: int) -> list[float]:
    """Seconds, for each pair of different nodes in turn."""
    clients = [AsyncClient(f"raftq://{address}") for address in addresses]
    pairs = [(one, other) for one in clients for other in clients if one is not other]
    took_s = []
    for number in range(times):
        inserter, worker = pairs[number % len(pairs)]
        waiting = asyncio.create_task(worker.claim(QUEUE, wait=WAIT_S))
        await asyncio.sleep(IDLE_S)  # it waits by then, and the cluster is idle
        began_s = time.perf_counter()
        put = asyncio.create_task(inserter.put(QUEUE, number))
        (task,) = await waiting
        took_s.append(time.perf_counter() - began_s)
        await put
        await worker.delete(task)
    for client in clients:
        await client.close()
    return took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--times", type=int, default=300)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftq-long-poll-") as folder,
        LocalCluster(Path(folder) / "data", given.nodes) as cluster,
    ):
        took_s = asyncio.run(measure(cluster.addresses(), given.times))
    figure = {
        "name": f"pickup latency across nodes, cluster of {given.nodes}",
        "value": 1e3 * statistics.median(took_s),
        "unit": "ms",
        "better": "lower",
        "note": f"p99 {1e3 * statistics.quantiles(took_s, n=100)[98]:.1f} ms, worst {1e3 * max(took_s):.1f} ms",
    }
    print(json.dumps([figure]))


if __name__ == "__main__":
    main()
