"""Measure the duration of a large export and import, and the stalls that they cause.

usage: export_import.py [--tasks N] [--nodes N]

Fills a node, exports it, and imports the file into a cluster, while each node is pinged. The figures are the maximum
ping latency and the duration; see ``large_state.py`` for what a slow ping means. On standard error, a line for each
node and phase.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from large_state import LATE, run
from probe import Probe, Stream

from local_cluster import LocalCluster


class Pings(Probe):
    """A probe that only pings, because an import needs an empty store and refuses other requests while it runs."""

    def _cycle(self, stream: Stream) -> None:
        self._ping(stream)


class Bench:
    """Collects the figures of the benchmark's phases."""

    def __init__(self) -> None:
        self.figures: list[dict[str, Any]] = []

    @contextmanager
    def phase(self, name: str, cluster: LocalCluster) -> Iterator[None]:
        """Record the duration of the ``with`` block, and the highest ping latency of any node during it."""
        logs = {id_: node.logs() for id_, node in cluster.nodes.items()}
        with ExitStack() as opened:
            probes = {
                id_: opened.enter_context(Pings(node.facts["text"]))
                for id_, node in cluster.nodes.items()
            }
            began_s = time.monotonic()
            yield
            took_s = time.monotonic() - began_s
        worst_ms = 0.0
        for id_, probe in probes.items():
            assert not probe.errors, probe.errors
            slowest_ms = 1e3 * probe.worst(probe.pings, began_s)
            log = cluster[id_].logs()[len(logs[id_]) :]
            own_ms = max(map(int, LATE.findall(log)), default=0)
            print(
                f"{name}: {id_} slowest ping {slowest_ms:.0f} ms, longest event loop stall"
                f" {own_ms} ms",
                file=sys.stderr,
                flush=True,
            )
            worst_ms = max(worst_ms, slowest_ms)
        self._note(f"max ping latency during an {name}", worst_ms, "ms")
        self._note(name, took_s, "s")

    def _note(self, name: str, value: float, unit: str) -> None:
        self.figures.append({"name": name, "value": value, "unit": unit, "better": "lower"})


def raftq(*words: str) -> None:
    subprocess.run([sys.executable, "-m", "raftq.cli", *words], check=True, stdout=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, default=3)
    given = parser.parse_args()
    bench = Bench()
    with tempfile.TemporaryDirectory(prefix="raftq-moving-") as name:
        folder = Path(name)
        file = str(folder / "raftq.export")
        with LocalCluster(folder / "source", 1) as source:
            (node,) = source.nodes.values()
            assert run("fill.py", node.facts["text"], str(given.tasks)).wait() == 0
            with bench.phase("export", source):
                raftq("export", file, "--url", node.http_url)
        with LocalCluster(folder / "target", given.nodes) as target:
            taker = target[target.follower() if given.nodes > 1 else "n1"]
            with bench.phase("import", target):
                raftq("import", file, "--url", taker.http_url)
    print(json.dumps(bench.figures))


if __name__ == "__main__":
    main()
