"""Compare a ten-step workflow in raftq, DBOS and Temporal: steps per second, with one caller and with 50.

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
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.support.postgres.server import PostgresServer

from free_ports import free_ports
from local_cluster import LocalCluster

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
    ask = [program, *f"operator namespace describe -n default --address 127.0.0.1:{port}".split()]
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


def measure(seconds: float) -> Iterator[tuple[tuple[int, str], float]]:
    """Measure each library once, while only its own server runs. Returns the callers, the name, and the steps/s."""
    for library, server in (("raftq", node), ("DBOS", postgres), ("Temporal", temporal)):
        python = sys.executable if library == "raftq" else ENVIRONMENT / "bin" / "python"
        with tempfile.TemporaryDirectory(prefix="raftq-bench-") as name, server(Path(name)) as url:
            for kind in KINDS[library]:
                words = (python, HERE / "ten_steps.py", library, kind, url, seconds, *CALLERS)
                said = subprocess.check_output([*map(str, words)], cwd=name, timeout=PROGRAM_S)
                for callers, rate in zip(CALLERS, json.loads(said.splitlines()[-1]), strict=True):
                    yield (callers, f"{library}, {kind}"), rate


def install() -> None:
    subprocess.run([HERE.parent / "lib" / "install-conda", TEMPORAL, "temporalio-cli=1.7"], check=True)
    if not (ENVIRONMENT / "bin" / "dbos").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", ENVIRONMENT], check=True)
        pip = [str(ENVIRONMENT / "bin" / "python"), "-m", "pip", "install", "--quiet", *PACKAGES]
        subprocess.run(pip, check=True, stdout=sys.stderr)


def rows(rounds: list[dict[tuple[int, str], float]], callers: int) -> Iterator[dict[str, Any]]:
    """Return the rows for one number of callers. Those of raftq compare it with the fastest of the others."""
    rates = {
        name: statistics.median(measured[callers, name] for measured in rounds)
        for _, name in rounds[0]
    }
    best = max((name for name in rates if not name.startswith("raftq")), key=rates.__getitem__)
    for name, rate in rates.items():
        yield {
            "name": f"steps, {callers} at a time: {name}",
            "value": rate,
            "unit": "steps/s",
            "note": f"{rate / rates[best]:.1f} times {best}" if name.startswith("raftq") else "",
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="for each figure of a round")
    given = parser.parse_args()
    install()
    rounds = [dict(measure(given.seconds)) for _ in range(given.rounds)]
    print(json.dumps([row for callers in CALLERS for row in rows(rounds, callers)]))


if __name__ == "__main__":
    main()
