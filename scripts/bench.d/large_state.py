"""Measure stalls with a large state while a node joins, snapshots are taken, and a node restarts.

usage: large_state.py [--tasks N] [--nodes N]

Fills a cluster, then measures the ping latency of the uninvolved nodes while a new node joins, while all nodes take a
snapshot, and while a follower restarts. The figures are the maximum latencies. Only a blocked event loop or a lack of
CPU can delay a ping; the note, taken from the nodes' logs, tells which. Prints a line per node and phase on stderr.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from probe import Probe

from local_cluster import LocalCluster

HERE = Path(__file__).resolve().parent
LATE = re.compile(r"the event loop was \d+ ms late: it worked for (\d+) ms")
CHURN_IN_FLIGHT = 64
QUIET_S = 5.0
PAUSE_S = 0.05


class Bench:
    """A cluster with its probes, and the figures so far."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.probes: dict[str, Probe] = {}
        self.figures: list[dict[str, Any]] = []

    @contextmanager
    def phase(self, name: str, *left_out: str) -> Iterator[None]:
        """Record the maximum latency of all nodes except the excluded ones."""
        names = [id_ for id_ in self.probes if id_ not in left_out]
        log_starts = {id_: len(self.log_of(id_)) for id_ in names}
        began_s = time.monotonic()
        yield
        took_s = time.monotonic() - began_s
        worst: dict[str, float] = {}
        own: dict[str, int] = {}
        for id_ in names:
            probe = self.probes[id_]
            assert not probe.errors, probe.errors
            worst[id_] = 1e3 * probe.worst(probe.pings, began_s)
            cycle_ms = 1e3 * probe.worst(probe.cycles, began_s)
            own_ms = max(map(int, LATE.findall(self.log_of(id_)[log_starts[id_] :])), default=0)
            own[id_] = own_ms
            role = "leader" if id_ == self.cluster.leader() else "follower"
            print(
                f"{name}: {id_} ({role}) slowest ping {worst[id_]:.0f} ms,"
                f" slowest cycle {cycle_ms:.0f} ms, longest event loop stall {own_ms} ms",
                file=sys.stderr,
                flush=True,
            )
        self.figures.append(
            {
                "name": f"max ping latency while {name}",
                "value": max(worst.values()),
                "unit": "ms",
                "better": "lower",
                "note": f"within {took_s:.0f} s; longest event loop stall: {max(own.values())} ms",
            }
        )

    def log_of(self, id_: str) -> str:
        return self.cluster[id_].logs()


def snapshots(cluster: LocalCluster, id_: str) -> set[str]:
    files = cluster[id_].data_dir.rglob("*snap*")
    return {path.name for path in files if path.suffix != ".partial"}


def wait_until_caught_up(cluster: LocalCluster, id_: str) -> None:
    """Wait until a node has applied nearly all that the leader has."""
    while cluster.status(id_).get("index", -1) < cluster.status(cluster.leader())["index"] - 10:
        time.sleep(PAUSE_S)


def run(file: str, *arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, str(HERE / file), *arguments], stdout=subprocess.DEVNULL
    )


def measure(bench: Bench, opened: ExitStack, tasks: int) -> None:
    cluster = bench.cluster
    leader = cluster.leader()
    began_s = time.monotonic()
    assert run("fill.py", cluster[leader].facts["text"], str(tasks)).wait() == 0
    print(f"{tasks:,} tasks after {time.monotonic() - began_s:.0f} s", file=sys.stderr, flush=True)
    for id_, node in cluster.nodes.items():
        bench.probes[id_] = opened.enter_context(Probe(node.facts["text"]))
    with bench.phase("nothing happens"):
        time.sleep(QUIET_S)
    with bench.phase("a node joins"):
        cluster.join("joined")
        wait_until_caught_up(cluster, "joined")
    before = {id_: snapshots(cluster, id_) for id_ in cluster.nodes}
    with bench.phase("all take a snapshot"):
        while any(snapshots(cluster, id_) == before[id_] for id_ in cluster.nodes):
            flags = ("--in-flight", str(CHURN_IN_FLIGHT), "--seconds", "2")
            assert run("text_client.py", cluster[leader].facts["text"], *flags).wait() == 0
    leader = cluster.leader()
    follower = next(id_ for id_ in bench.probes if id_ != leader)
    bench.probes.pop(follower).__exit__(None, None, None)
    with bench.phase("a follower restarts"):
        cluster.kill(follower)
        cluster.start(follower)
        wait_until_caught_up(cluster, follower)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, default=3)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftq-million-") as folder,
        LocalCluster(Path(folder) / "data", given.nodes) as cluster,
        ExitStack() as opened,
    ):
        bench = Bench(cluster)
        measure(bench, opened, given.tasks)
    print(json.dumps(bench.figures))


if __name__ == "__main__":
    main()
