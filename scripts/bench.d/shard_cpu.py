"""Sharding overhead: the CPU time of a node for one cycle (insert, claim, delete), with 512 cycles in flight.

usage: shard_cpu.py [--rounds N] [--seconds S]

A node without shards alternates with a node that owns the queue as one of two shards. Then both shards work at once.
Each shard is a single node. Linux only, because the times are read from ``/proc``.
"""

import argparse
import asyncio
import json
import secrets
import signal
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import text_client

from free_ports import free_ports
from local_cluster import LocalCluster

IN_FLIGHT: Final = 512
QUEUES: Final = (b"/shop/q", b"/mail/q")  # of the shards "main" and "mail"


def cpu_us(cluster: LocalCluster) -> float:
    threads = Path(f"/proc/{cluster['n1'].pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e3


async def cycle_us(clusters: list[LocalCluster], seconds: float) -> float:
    """Load all nodes at once, each with its own queue, and return their CPU time for one cycle."""
    before_us = sum(map(cpu_us, clusters))
    loads = [
        text_client.drive(cluster.addresses(), 4, IN_FLIGHT, b"x" * 64, [queue], seconds)
        for cluster, queue in zip(clusters, QUEUES, strict=False)
    ]
    cycles = sum(connection.cycles for load in await asyncio.gather(*loads) for connection in load)
    return (sum(map(cpu_us, clusters)) - before_us) / cycles


def start_shards(folder: Path, stack: ExitStack) -> list[LocalCluster]:
    main, mail = (f"127.0.0.1:{port}" for port in free_ports(2))
    file = folder / "shards.toml"
    file.touch(0o600)
    file.write_text(
        f'secret = "{secrets.token_hex()}"\n'
        f'[main]\nnodes = ["{main}"]\n[mail]\nnodes = ["{mail}"]\nprefixes = ["mail"]\n'
    )
    return [
        stack.enter_context(
            LocalCluster(folder / name, 1, "--shards", str(file), "--shard", name, "--peer", peer)
        )
        for name, peer in (("main", main), ("mail", mail))
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement")
    given = parser.parse_args()
    # Exit cleanly on SIGTERM, so that the nodes are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended"))
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as name, ExitStack() as stack:
        plain = stack.enter_context(LocalCluster(Path(name) / "plain", 1))
        shards = start_shards(Path(name), stack)
        rounds = [
            [uvloop.run(cycle_us(nodes, given.seconds)) for nodes in ([plain], shards[:1], shards)]
            for _ in range(given.rounds)
        ]
    more_us = statistics.median(own - none for none, own, _ in rounds)
    ratio = statistics.median(both / own for _, own, both in rounds)
    notes = {
        "without shards": "",
        "in the node's own shard": f"{more_us:+.1f} µs",
        "in two shards at once": f"x{ratio:.2f} of one shard",
    }
    print(json.dumps([
        {"name": f"CPU a cycle {case}", "value": statistics.median(values), "unit": "µs",
         "better": "lower", "note": note}
        for (case, note), values in zip(notes.items(), zip(*rounds, strict=True), strict=True)
    ]))  # fmt: skip


if __name__ == "__main__":
    main()
