"""What replays cost as workflows outgrow a worker's cache, and as a workflow sleeps in a test. Linux only.

usage: workflow_replays.py [--scale FRACTION]

In each turn, a workflow runs a step that returns about 10 KB of JSON, and waits for a child. All workflows run at once,
on one worker process. The figures leave out the worker's start.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s
from raftq.testing import InMemoryApp

TURNS: Final = 50
CONCURRENCY: Final = 16
SLEEPS: Final = 30  # and ten times as many
# The number of workflows, what their steps return, and whether they keep it.
CASES: Final = (
    *((count, "messages", False) for count in (15, 30, 45, 60)),
    *((count, "messages", True) for count in (30, 60)),
    (30, "numbers", True),
)


def answer(kind: str) -> list[Any]:
    if kind == "numbers":
        return list(range(1_000, 3_000))
    return [{"role": "tool", "content": "Größe 日本語 " * 6, "index": i} for i in range(80)]


def application(url: str) -> tuple[raftq.App, Any]:
    """Return the app and its workflow, which returns how often its body has begun."""
    app = raftq.App("/bench", url)
    starts: dict[str, int] = {}

    @app.job
    def tool(turn: int) -> int:
        return turn

    @app.workflow
    async def agent(flow: raftq.AsyncFlow, turns: int, kind: str, *, keeps: bool) -> int:
        starts[flow.id] = starts.get(flow.id, 0) + 1
        kept = []
        for turn in range(turns):
            reply = await flow.step(answer, kind)
            if keeps:
                kept.append(reply)
            await flow.child(tool, turn)
        return starts[flow.id]

    return app, agent


@contextmanager
def worker(url: str) -> Iterator[int]:
    """Run a worker process, and yield its id."""
    with subprocess.Popen([sys.executable, __file__, "--serve", url]) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def figure(name: str, value: float, unit: str) -> dict[str, Any]:
    return {"name": name, "value": value, "unit": unit, "better": "lower"}


def measure_agents(count: int, turns: int, kind: str, *, keeps: bool) -> list[dict[str, Any]]:
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
        worker(cluster.text_url()) as pid,
    ):
        _, agent = application(cluster.text_url())
        agent.enqueue(1, kind, keeps=keeps).result()
        before_s = cpu_s(pid)
        handles = [agent.enqueue(turns, kind, keeps=keeps) for _ in range(count)]
        replays = sum(handle.result(timeout="1h") - 1 for handle in handles)
        spent_s = cpu_s(pid) - before_s
        peak_kib = int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])
    case = f"{count} workflows that {'keep' if keeps else 'drop'} {kind}"
    return [
        figure(f"{case}: worker CPU for a turn", 1_000 * spent_s / (count * turns), "ms"),
        figure(f"{case}: wake-ups with a replay", 100 * replays / (count * turns), "%"),
        figure(f"{case}: the worker's peak memory", peak_kib / 1024, "MiB"),
    ]


def measure_sleeps(sleeps: int) -> float:
    """Return the CPU seconds of a test whose workflow alternates between a step and an hour's sleep."""
    app = raftq.App("/bench")

    @app.workflow
    async def hourly(flow: raftq.AsyncFlow) -> None:
        for turn in range(sleeps):
            await flow.step(abs, turn)
            await flow.sleep("1h")

    before_s = time.process_time()
    with InMemoryApp(app) as jobs:
        handle = hourly.enqueue()
        jobs.advance(f"{sleeps}h")
        handle.result()
    return time.process_time() - before_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the turns")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        app, _ = application(given.serve)
        asyncio.run(app.worker(concurrency=CONCURRENCY).serve())
        return
    turns, sleeps = (max(1, round(full * given.scale)) for full in (TURNS, SLEEPS))
    _warm_up_s, few_s, many_s = map(measure_sleeps, (1, sleeps, 10 * sleeps))
    name = f"InMemoryApp: CPU for {10 * sleeps} sleeps"
    figures = [
        figure(name, many_s, "s"),
        figure(f"{name}, divided by {sleeps}", many_s / few_s, "x"),
    ]
    for count, kind, keeps in CASES:
        figures += measure_agents(count, turns, kind, keeps=keeps)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
