"""What the list of workflows costs a Raft node with 5,000 and with 50,000 waiting workflows.

usage: workflow_list.py [--scale FRACTION]

One in ten waits for a signal, and the others sleep. Each figure is the node's CPU time for one request over HTTP.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s

QUEUE: Final = "/bench/order"
SIZES: Final = (5_000, 50_000)
BATCH: Final = 250
REQUESTS: Final = 200
QUERIES: Final = {"first page": "", "approvals": "signal=*", "one key": "key_prefix=order-17."}


async def add_waiting(url: str, numbers: range) -> None:
    """Insert workflows, and suspend them as a worker would."""
    async with raftq.AsyncClient(url) as client:
        for start in numbers[::BATCH]:
            batch = range(start, min(start + BATCH, numbers.stop))
            inserts = [
                raftq.Insert(QUEUE, {"number": n}, key=f"order-{n}.", kind="workflow")
                for n in batch
            ]
            await client.modify(inserts=inserts)
            changes = []
            for task in await client.claim(QUEUE, limit=len(batch)):
                waits = {"until": 1} if task.value["number"] % 10 else {"signals": ["approval"]}
                changes.append(task.change(delay="1d", seen=0, suspend=True, status=waits))
            await client.modify(changes=changes)


def cpu_ms(cluster: LocalCluster, query: str) -> float:
    path = f"/v1/workflows?{query}"
    if not json.loads(cluster.page("n1", path))["workflows"]:
        raise SystemExit(f"{path} lists nothing")
    before_s = cpu_s(cluster["n1"].pid)
    for _ in range(REQUESTS):
        cluster.page("n1", path)
    return (cpu_s(cluster["n1"].pid) - before_s) * 1_000 / REQUESTS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the workflows")
    scale = parser.parse_args().scale
    small, large = (round(size * scale) for size in SIZES)
    figures = []
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
    ):
        for numbers in (range(small), range(small, large)):
            asyncio.run(add_waiting(cluster.text_url(), numbers))
            figures.append({name: cpu_ms(cluster, query) for name, query in QUERIES.items()})
    rows = [
        {
            "name": f"{name}, {large:,} workflows",
            "value": value,
            "unit": "ms",
            "better": "lower",
            "note": f"x{value / figures[0][name]:.2f} of {figures[0][name]:.2f} with {small:,}",
        }
        for name, value in figures[1].items()
    ]
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
