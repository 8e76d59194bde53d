"""Measure what one client that keeps sending values of 16 MB does to three nodes and to the other clients.

usage: large_values.py [--seconds S] [--protocol text|http] [--senders N]

The sender inserts, claims and deletes large values, and keeps renewing a short lease on a task. Another client
inserts small tasks, one at a time. The targets: no event loop is blocked for over 50 ms of CPU time, no small insert
waits more than 200 ms, and there is no election and no lost lease.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
import raftq
from local_cluster import LocalCluster

VALUE_BYTES = 16_000_000
LEASE_S = 3.0
PROBE_S = 0.002
MIN_BLOCK_S = 0.005  # shorter stalls of the event loop are not recorded
BLOCKS = "RAFTQ_BENCH_BLOCKS"  # this variable names the folder in which nodes record their stalls


def run_node() -> None:
    """Run ``raftqd`` with a timer that records stalls, as CPU time of the event loop and as CPU time of all threads.

    The second is an upper bound, because another thread blocks the loop only while it holds the GIL.
    """
    from raftq_cluster.__main__ import main as raftqd
    from raftq_cluster.service.service import Service

    path = Path(os.environ[BLOCKS], f"{os.getpid()}.json")
    start = Service.start

    path.write_text("[0, 0]\n")

    def probe(loop_s: float, threads_s: float) -> None:
        block_s = (time.thread_time() - loop_s, time.process_time() - threads_s)
        if block_s[1] > MIN_BLOCK_S and (path.parent / "begun").exists():
            with path.open("a") as file:
                print(json.dumps(block_s), file=file)
        clocks_s = (time.thread_time(), time.process_time())
        asyncio.get_running_loop().call_later(PROBE_S, probe, *clocks_s)

    async def start_with_probe(service: Service) -> None:
        await start(service)
        probe(time.thread_time(), time.process_time())

    Service.start = start_with_probe  # type: ignore[method-assign,assignment]
    raftqd()


async def send(url: str, seconds: float) -> dict[str, int]:
    """Insert, claim and delete large values while renewing a lease. Return the counts of values and lost leases."""
    counts = {"values": 0, "lost": 0}
    value = "x" * VALUE_BYTES
    end_s = time.monotonic() + seconds
    async with raftq.AsyncClient(url, timeout=120) as client:

        async def renew() -> None:
            queue = f"/held/{os.getpid()}"
            await client.put(queue)
            (task,) = await client.claim(queue, lease=LEASE_S)
            while time.monotonic() < end_s:
                await asyncio.sleep(LEASE_S / 3)
                (renewed,) = (await client.modify(changes=[task.change(lease=LEASE_S)])).changed
                counts["lost"] += renewed.modified > task.at
                task = renewed

        renewing = asyncio.create_task(renew())
        while time.monotonic() < end_s:
            await client.put("/large", value)
            await client.delete(*await client.claim("/large", lease=120))
            counts["values"] += 1
        await renewing
    return counts


def longest_insert_s(url: str, senders: list["subprocess.Popen[bytes]"]) -> float:
    """Insert small tasks while the senders run, and return the longest wait."""
    longest_s = 0.0
    with raftq.Client(url) as client:
        while any(sender.poll() is None for sender in senders):
            began_s = time.monotonic()
            client.put("/small", 1)
            longest_s = max(longest_s, time.monotonic() - began_s)
            time.sleep(0.01)
    return longest_s


def peak_bytes(pid: str) -> int:
    """Return the most memory that a process has had."""
    status = Path("/proc", pid, "status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1_024


def measure(cluster: LocalCluster, blocks: Path, given: argparse.Namespace) -> list[object]:
    """Run the benchmark. Large values go through a follower, which adds a hop, and small ones to the leader."""
    leader = cluster.leader()
    follower = cluster[cluster.follower()]
    term = cluster.status(leader)["term"]
    url = follower.text_url if given.protocol == "text" else f"http://{follower.facts['http']}"
    command = [sys.executable, __file__, "--seconds", str(given.seconds), "--send", url]
    (blocks / "begun").touch()
    senders = [subprocess.Popen(command, stdout=subprocess.PIPE) for _ in range(given.senders)]
    wait_s = longest_insert_s(cluster.text_url(leader), senders)
    counts = [json.loads(sender.communicate()[0]) for sender in senders]
    files = list(blocks.glob("*.json"))
    noted = [json.loads(line) for file in files for line in file.read_text().splitlines()]
    loop_s, threads_s = (sorted(column) for column in zip(*noted, strict=True))
    values = sum(count["values"] for count in counts)
    # A stall of the virtual machine counts as CPU time, so the second figure ignores rare outliers.
    figures = {
        "longest block of an event loop, CPU time": (loop_s[-1] * 1e3, "ms"),
        "longest that recurs as often as values are sent": (loop_s[-values:][0] * 1e3, "ms"),
        "longest with all threads": (threads_s[-1] * 1e3, "ms"),
        "longest wait of a small insert": (wait_s * 1e3, "ms"),
        "elections": (cluster.status(cluster.leader())["term"] - term, "elections"),
        "leases lost by the sender": (sum(count["lost"] for count in counts), "leases"),
        "peak memory of a node": (max(peak_bytes(file.stem) for file in files) / 1e6, "MB"),
        "time per value": (given.seconds * 1e3 / values, "ms"),
    }  # fmt: skip
    return [
        {"name": name, "value": round(value), "unit": unit, "better": "lower"}
        for name, (value, unit) in figures.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--protocol", choices=("text", "http"), default="text")
    parser.add_argument("--senders", type=int, default=1)
    parser.add_argument("--send", metavar="URL", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.send:
        print(json.dumps(uvloop.run(send(given.send, given.seconds))))
        return
    with tempfile.TemporaryDirectory() as folder:
        env = {BLOCKS: folder}
        with LocalCluster(Path(folder) / "data", 3, program=Path(__file__), env=env) as cluster:
            print(json.dumps(measure(cluster, Path(folder), given), indent=1))


if __name__ == "__main__":
    (run_node if BLOCKS in os.environ else main)()
