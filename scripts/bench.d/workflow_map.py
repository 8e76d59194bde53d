"""The workers' CPU time for one ``flow.map`` over 10,000 items, with one worker process and with four. Linux only.

usage: workflow_map.py [--scale FRACTION]

Each worker has concurrency 8, and runs both the workflow and its children. The figures leave out the workers' start.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s

ITEMS: Final = 10_000
CONCURRENCY: Final = 8


def application(url: str) -> tuple[raftq.App, Any]:
    """Return the app and its workflow."""
    app = raftq.App("/bench", url)

    @app.job
    async def double(number: int) -> int:
        return 2 * number

    @app.workflow
    async def total(flow: raftq.AsyncFlow, items: int) -> int:
        return sum(await flow.map(double, range(items)))

    return app, total


@contextmanager
def worker(url: str) -> Iterator[int]:
    """Run a worker process, and yield its id."""
    command = [sys.executable, __file__, "--serve", url]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield process.pid
        finally:
            process.kill()


def measure(workers: int, items: int) -> float:
    """Return the CPU seconds of all workers together."""
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
        ExitStack() as running,
    ):
        pids = [running.enter_context(worker(cluster.text_url())) for _ in range(workers)]
        _, total = application(cluster.text_url())
        total.enqueue(1).result()
        before_s = sum(map(cpu_s, pids))
        if total.enqueue(items).result(timeout="1h") != items * (items - 1):
            raise SystemExit("the result is wrong")
        return sum(map(cpu_s, pids)) - before_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the items")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        app, _ = application(given.serve)
        print("started", flush=True)
        asyncio.run(app.worker(concurrency=CONCURRENCY).serve())
        return
    items = round(ITEMS * given.scale)
    figures = [
        {
            "name": f"worker CPU for a map of {items:,} items, {case}",
            "value": measure(workers, items),
            "unit": "s",
            "better": "lower",
        }
        for workers, case in ((1, "one worker"), (4, "four workers"))
    ]
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
