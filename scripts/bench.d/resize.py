"""Fill three nodes beyond 5.6 million tasks, where the resize of one large dict would outlast the election timeout.

usage: resize.py [--scale FRACTION]

Run it on an idle machine with 8 GB of free memory. It counts elections, and the failed calls of a client of each node.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from probe import Probe

from local_cluster import LocalCluster

TASKS: Final = 5_650_000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the tasks")
    tasks = round(TASKS * parser.parse_args().scale)
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 3) as cluster,
    ):
        leader = cluster.leader()
        first_term = cluster.status(leader)["term"]
        with ExitStack() as probing:
            probes = [probing.enter_context(Probe(address)) for address in cluster.addresses()]
            program = str(Path(__file__).with_name("fill.py"))
            fill = [program, cluster[leader].facts["text"], str(tasks)]
            has_failed = subprocess.run([sys.executable, *fill], check=False).returncode != 0
        figures = [
            ("elections", cluster.status(cluster.leader())["term"] - first_term, "terms"),
            ("failed calls", has_failed + sum(len(probe.errors) for probe in probes), "calls"),
            ("max ping latency", 1e3 * max(probe.worst(probe.pings, 0) for probe in probes), "ms"),
        ]
    rows = [
        {"name": f"{what} up to {tasks:,} tasks", "value": value, "unit": unit, "better": "lower"}
        for what, value, unit in figures
    ]
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
