"""Compare a ten-step workflow in raftq, DBOS and Temporal: steps per second, with one caller and with 50.
Also measure the bytes that raftq writes for a step in a long workflow.

usage: workflows.py [--rounds N] [--seconds S]

raftq has one node and DBOS has a PostgreSQL; both sync before each response. Temporal has its dev server with a file,
which is not its server for production. The first call installs the libraries, and Temporal's server with
``micromamba``.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.support.postgres.server import PostgresServer

import raftq
from free_ports import free_ports
from local_cluster import LocalCluster
from raftq.testing import InMemoryApp
from raftq.wire.formats import encode

HERE = Path(__file__).resolve().parent
ENVIRONMENT = HERE.parents[1] / ".venv" / "step-peers"
TEMPORAL = HERE.parents[1] / ".venv" / "temporal"
PACKAGES = ("dbos==3.9.0", "temporalio==1.38.0")
CALLERS = (1, 50)
KINDS = {
    "raftq": ("async def", "def"),
    "DBOS": ("async def", "def"),
    "Temporal": ("local activities", "activities"),
}
PROGRAM_S = 300.0
LONG_STEPS = 100
OLD_BYTES = 53_495  # a step at commit 45d30bb3, which wrote all earlier results again each time
Figures: TypeAlias = list[float]  # steps/s, and microseconds of CPU time a step


@contextmanager
def node(folder: Path) -> Iterator[str]:
    with LocalCluster(folder / "data", 1) as cluster:
        yield cluster.text_url()


@contextmanager
def postgres(_folder: Path) -> Iterator[str]:
    server = PostgresServer({"shared_buffers": "256MB", "synchronous_commit": "on"})
    try:
        yield server.start().dsn
    finally:
        server.remove()


@contextmanager
def temporal(folder: Path) -> Iterator[str]:
    program, (port,) = str(TEMPORAL / "bin" / "temporal"), free_ports(1)
    start = f"server start-dev --headless --ip 127.0.0.1 --port {port} --db-filename temporal.db"
    # The namespace can be described before the services have loaded it.
    ask = [program, *f"workflow list -n default --address 127.0.0.1:{port}".split()]
    server = subprocess.Popen([program, *start.split()], cwd=folder, stdout=subprocess.DEVNULL)
    try:
        while subprocess.run(ask, capture_output=True, check=False).returncode:
            if server.poll() is not None:
                raise SystemExit("Temporal's server has ended")
            time.sleep(0.2)
        yield f"127.0.0.1:{port}"
    finally:
        server.kill()
        server.wait()


def measure(seconds: float) -> Iterator[tuple[tuple[int, str], Figures]]:
    """Measure each library once, while only its own server runs. Returns the callers, the name, and the figures."""
    for library, server in (("raftq", node), ("DBOS", postgres), ("Temporal", temporal)):
        python = sys.executable if library == "raftq" else ENVIRONMENT / "bin" / "python"
        with tempfile.TemporaryDirectory(prefix="raftq-bench-") as name, server(Path(name)) as url:
            for kind in KINDS[library]:
                words = (python, HERE / "ten_steps.py", library, kind, url, seconds, *CALLERS)
                said = subprocess.check_output([*map(str, words)], cwd=name, timeout=PROGRAM_S)
                for callers, each in zip(CALLERS, json.loads(said.splitlines()[-1]), strict=True):
                    yield (callers, f"{library}, {kind}"), each


def install() -> None:
    subprocess.run(
        [HERE.parent / "lib" / "install-conda", TEMPORAL, "temporalio-cli=1.7"], check=True
    )
    if not (ENVIRONMENT / "bin" / "dbos").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", ENVIRONMENT], check=True)
        pip = [str(ENVIRONMENT / "bin" / "python"), "-m", "pip", "install", "--quiet", *PACKAGES]
        subprocess.run(pip, check=True, stdout=sys.stderr)


def rows(rounds: list[dict[tuple[int, str], Figures]], callers: int) -> Iterator[dict[str, Any]]:
    """Return the rows for one number of callers. Those of raftq compare it with the fastest of the others."""
    rates, cpu_us = (
        {
            name: statistics.median(measured[callers, name][figure] for measured in rounds)
            for _, name in rounds[0]
        }
        for figure in range(2)
    )
    best = max((name for name in rates if not name.startswith("raftq")), key=rates.__getitem__)
    for name, rate in rates.items():
        ratio = f"{rate / rates[best]:.1f} times {best}; " if name.startswith("raftq") else ""
        yield {
            "name": f"steps, {callers} at a time: {name}",
            "value": rate,
            "unit": "steps/s",
            "note": f"{ratio}{cpu_us[name]:.0f} us of CPU a step in callers and worker",
        }


async def kilobyte() -> str:
    return "x" * 1_000


def bytes_row() -> dict[str, Any]:
    """Return the size of all claim and modify requests of a long workflow, as JSON, for each of its steps."""
    app = raftq.App("/bench")

    @app.workflow
    async def long(flow: raftq.AsyncFlow) -> None:
        for _ in range(LONG_STEPS):
            await flow.step(kilobyte)

    with InMemoryApp(app) as jobs:
        handle = long.enqueue()
        with mock.patch.object(jobs.queue, "_call", wraps=jobs.queue._call) as call:  # noqa: SLF001
            jobs.advance()
        handle.result()
    requests = [each.args[1] for each in call.call_args_list if each.args[0] in ("claim", "modify")]
    size = sum(len(encode(request, "json")) for request in requests) / LONG_STEPS
    return {
        "name": f"steps, {LONG_STEPS} of 1 kB: bytes written",
        "value": size,
        "unit": "B/step",
        "note": f"1/{OLD_BYTES / size:.0f} of commit 45d30bb3",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="for each figure of a round")
    given = parser.parse_args()
    install()
    rounds = [dict(measure(given.seconds)) for _ in range(given.rounds)]
    print(json.dumps([*(row for callers in CALLERS for row in rows(rounds, callers)), bytes_row()]))


if __name__ == "__main__":
    main()
