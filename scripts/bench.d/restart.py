"""How long a node takes from its start to its first write, and what the snapshots for that cost. Linux only.

usage: restart.py [--scale FRACTION] [--postgres] [--keep] [--backlog JOBS]

A worker runs four times 47,000 empty jobs, 1,000 at a time. After each 47,000, the node is restarted with SIGKILL, and
then with SIGTERM. Each figure is the slowest of those starts, in CPU time of the node.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
sys.path.append(str(Path(__file__).resolve().parents[2]))

from tests.support.client.workers import serving
from tests.support.postgres.server import PostgresServer
from tests.support.processes.node import NodeProcess, run_raftqd

import raftq
from process_usage import cpu_s

KILLS: Final = 4
BATCHES: Final = 47
BATCH: Final = 1_000
SOURCES: Final = {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}  # selects the version


async def run_jobs(node: NodeProcess, batches: int, *, keeps: bool) -> None:
    app, finished = raftq.App("/shop", node.text_url), asyncio.Queue[int]()

    @app.job(keep="1h" if keeps else None)
    async def touch(number: int) -> int:
        finished.put_nowait(number)
        return number

    async with serving(app.worker(concurrency=64)):
        for _ in range(batches):
            with app.batch():
                for number in range(BATCH):
                    touch.options(group=f"tenant{number % 50}").enqueue(number)
            for _ in range(BATCH):
                await finished.get()


def add_backlog(node: NodeProcess, jobs: int) -> None:
    app = raftq.App("/backlog", node.text_url)

    @app.job
    def wait(number: int) -> None: ...

    for first in range(0, jobs, BATCH):
        with app.batch():
            for number in range(first, first + BATCH):
                wait.enqueue(number)


def start_s(node: NodeProcess) -> float:
    with raftq.Client(node.start().text_url) as client:
        client.modify(inserts=[raftq.Insert("/probe", 1)])
    return cpu_s(node.pid)


def figures(node: NodeProcess, given: argparse.Namespace) -> Iterator[tuple[str, float, str]]:
    yield "first start", start_s(node), "s"
    add_backlog(node, round(given.backlog * given.scale))
    batches = max(1, round(BATCHES * given.scale))
    jobs_s = killed_s = stopped_s = 0.0
    for _ in range(KILLS):
        jobs_s -= cpu_s(node.pid)
        asyncio.run(run_jobs(node, batches, keeps=given.keep))
        jobs_s += cpu_s(node.pid)
        node.kill()
        killed_s = max(killed_s, start_s(node))
        node.stop()
        stopped_s = max(stopped_s, start_s(node))
    yield "start after a kill", killed_s, "s"
    yield "start after SIGTERM", stopped_s, "s"
    yield "a job", 1e6 * jobs_s / (KILLS * batches * BATCH), "µs"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the jobs")
    parser.add_argument("--postgres", action="store_true", help="use that backend")
    parser.add_argument("--keep", action="store_true", help="keep the results")
    parser.add_argument("--backlog", type=int, default=0, help="jobs that wait meanwhile")
    given, flags = parser.parse_args(), list[str]()
    cases = {"PostgreSQL": given.postgres, "kept results": given.keep, "backlog": given.backlog}
    suffix = "".join(f", {name}" for name, is_given in cases.items() if is_given)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-bench-")))
        if given.postgres:
            server = PostgresServer()
            stack.callback(server.remove)
            flags = ["--postgres-dsn", server.start().dsn]
            run_raftqd("pg", "init", *flags, cwd=folder, env=SOURCES).check_returncode()
            flags += ["--backend", "postgres"]
        node = NodeProcess(folder / "node", *flags, env=SOURCES)
        stack.callback(node.kill)
        rows = [
            {"name": name + suffix, "value": value, "unit": unit, "better": "lower"}
            for name, value, unit in figures(node, given)
        ]
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
