"""How long a node takes from its start to its first write, and what the snapshots for that cost. Linux only.

usage: restart.py [--scale FRACTION] [--postgres] [--keep] [--backlog JOBS]

A worker runs five rounds of 40,000 empty jobs, 1,000 at a time. After each, the node is restarted with SIGKILL, and the
slowest of those starts counts. At the end it is restarted with SIGTERM. All times are CPU time of the node.

With --backlog, that many jobs wait throughout, and a round enqueues and runs 25,000. These jobs have 280 bytes of
arguments. Half of the backlog is plain, 30 % is in 1,000 groups, 10 % has a key, and 10 % is delayed.
"""

import argparse
import asyncio
import json
import os
import secrets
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
from process_usage import cpu_s, written_bytes

KILLS: Final = 5
BATCHES: Final = 40
BACKLOG_BATCHES: Final = 25
CONCURRENCY: Final = 64
DAY_S: Final = 86_400
BATCH: Final = 1_000
# The environment that selects the version of raftq for the node.
SOURCES: Final = {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}


async def run_jobs(node: NodeProcess, batches: int, *, keeps: bool) -> None:
    app = raftq.App("/shop", node.text_url)
    finished = asyncio.Queue[int]()

    @app.job(keep="1h" if keeps else None)
    async def touch(number: int) -> int:
        finished.put_nowait(number)
        return number

    async with serving(app.worker(concurrency=CONCURRENCY)):
        for _ in range(batches):
            with app.batch():
                for number in range(BATCH):
                    touch.options(group=f"tenant{number % 50}").enqueue(number)
            for _ in range(BATCH):
                await finished.get()


class Shop:
    """An application with realistic jobs. Its worker finishes one job per enqueue, so the backlog keeps its size."""

    def __init__(self, node: NodeProcess, *, keeps: bool) -> None:
        self._app = raftq.App("/shop", node.text_url, timeout="1h")
        self._permits = asyncio.Queue[None]()

        async def send(to: str, template: str, context: dict[str, str]) -> None:
            del to, template, context
            await self._permits.get()
            self._permits.task_done()

        self._mail, self._deliver, self._invoice = (
            self._app.job(name=name, keep="1h" if keeps else None)(send)
            for name in ("mail", "deliver", "invoice")
        )

    def enqueue_batch(self, batch: int, *, has_delays: bool) -> None:
        with self._app.batch():
            for number in range(batch * BATCH, (batch + 1) * BATCH):
                tenant, kind = divmod(number, 10)
                job = self._mail
                if kind in {0, 1, 2}:
                    job = self._deliver.options(group=f"tenant{tenant % 1_000}")
                elif kind == 3:
                    job = self._invoice.options(key=secrets.token_hex(10))
                elif kind == 4 and has_delays:
                    job = self._mail.options(delay=DAY_S + secrets.randbelow(DAY_S))
                order = secrets.token_hex(16)
                link = f"https://shop.example/orders/{order}"
                context = {"order": order, "link": link, "note": secrets.token_hex(40)}
                job.enqueue(f"customer{number}@example.com", "order-shipped", context)

    async def run_jobs(self, batches: int) -> None:
        worker = self._app.worker(concurrency=CONCURRENCY)
        async with serving(worker):
            for batch in range(batches):
                self.enqueue_batch(batch, has_delays=False)
                self._permit_batch()
                await self._permits.join()
            worker.stop()
            self._permit_batch()  # for the jobs that the worker has already claimed

    def _permit_batch(self) -> None:
        for _ in range(BATCH):
            self._permits.put_nowait(None)


def stop_s(node: NodeProcess) -> float:
    # A child's CPU time is added to its parent's counters when it has exited.
    running_s = cpu_s(node.pid)
    before = os.times()
    node.stop()
    after = os.times()
    user_s = after.children_user - before.children_user
    system_s = after.children_system - before.children_system
    return user_s + system_s - running_s


def start_s(node: NodeProcess) -> float:
    with raftq.Client(node.start().text_url) as client:
        client.modify(inserts=[raftq.Insert("/probe", 1)])
    return cpu_s(node.pid)


def figures(node: NodeProcess, given: argparse.Namespace) -> Iterator[tuple[str, float, str]]:
    yield "first start", start_s(node), "s"
    shop = Shop(node, keeps=given.keep)
    for batch in range(round(given.backlog * given.scale / BATCH)):
        shop.enqueue_batch(batch, has_delays=True)
    batches = max(1, round((BACKLOG_BATCHES if given.backlog else BATCHES) * given.scale))
    jobs_s = killed_s = 0.0
    jobs_bytes = 0
    for _ in range(KILLS):
        jobs_s -= cpu_s(node.pid)
        jobs_bytes -= written_bytes(node.pid)
        if given.backlog:
            asyncio.run(Shop(node, keeps=given.keep).run_jobs(batches))
        else:
            asyncio.run(run_jobs(node, batches, keeps=given.keep))
        jobs_s += cpu_s(node.pid)
        jobs_bytes += written_bytes(node.pid)
        node.kill()
        killed_s = max(killed_s, start_s(node))
    jobs = KILLS * batches * BATCH
    yield "start after a kill", killed_s, "s"
    yield "SIGTERM and start", stop_s(node) + start_s(node), "s"
    yield "a job", 1e6 * jobs_s / jobs, "µs"
    if not given.postgres:
        yield "written for a job", jobs_bytes / jobs, "bytes"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the jobs")
    parser.add_argument("--postgres", action="store_true", help="use that backend")
    parser.add_argument("--keep", action="store_true", help="keep the results")
    parser.add_argument("--backlog", type=int, default=0, help="jobs that wait meanwhile")
    given = parser.parse_args()
    flags = list[str]()
    cases = {
        "PostgreSQL": given.postgres,
        "kept results": given.keep,
        f"backlog of {given.backlog:,}": given.backlog,
    }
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
