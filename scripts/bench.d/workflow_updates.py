"""The CPU time of a workflow's early and late updates, in node, worker and caller together. Linux only.

usage: workflow_updates.py [--scale FRACTION]

Each figure is the mean of the 100 updates up to that one.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s

UPDATES: Final = 1_000
WINDOW: Final = 100
BUMP: Final = raftq.Signal("bump", int, reply=int)


def application(url: str) -> tuple[raftq.App, Any]:
    """Return the app and its workflow."""
    app = raftq.App("/bench", url)

    @app.workflow
    async def counter(flow: raftq.AsyncFlow) -> None:
        total = 0
        while True:
            request = await flow.receive(BUMP)
            total += request.value
            request.reply(total)

    return app, counter


def measure(url: str, pids: list[int], updates: int) -> dict[int, float]:
    """Return the mean CPU milliseconds per update in each window, keyed by the number of its last update."""
    handle = application(url)[1].enqueue()
    costs = {}
    handle.update(BUMP, 0, timeout="1m")  # waits for the worker's start
    for last in range(WINDOW, updates + 1, WINDOW):
        before_s = time.process_time() + sum(map(cpu_s, pids))
        for total in range(last - WINDOW + 1, last + 1):
            if handle.update(BUMP, 1, timeout="1m") != total:
                raise SystemExit("a reply is wrong")
        costs[last] = (time.process_time() + sum(map(cpu_s, pids)) - before_s) / WINDOW * 1e3
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the updates")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        application(given.serve)[0].worker().run()
        return
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
        subprocess.Popen([sys.executable, __file__, "--serve", cluster.text_url()]) as worker,
    ):
        try:
            updates = max(WINDOW, round(UPDATES * given.scale))
            costs = measure(cluster.text_url(), [cluster["n1"].pid, worker.pid], updates)
        finally:
            worker.kill()
    figures = [
        {"name": f"CPU for update {last:,}", "value": costs[last], "unit": "ms", "better": "lower"}
        for last in sorted({min(costs), min(2 * WINDOW, max(costs)), max(costs)})
    ]
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
