"""Compare raftq with other job libraries on empty jobs: throughput and enqueue latency.

usage: job_libraries.py [--rounds N] [--scale X]

Each library uses its own worker with two processes. raftq has one node, which syncs before each response. The others
have one Redis, which syncs once a second, as most people run it. They are installed in a separate environment on the
first run. Without the program ``redis-server``, only raftq is measured.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from free_ports import free_ports
from local_cluster import LocalCluster

HERE = Path(__file__).resolve().parent
ENVIRONMENT = HERE.parents[1] / ".venv" / "job-peers"
PACKAGES = ("celery[redis]==5.7.0", "dramatiq[redis]==2.2.1", "taskiq==0.13.0", "taskiq-redis==1.2.4")  # fmt: skip
VERSIONS = {"Celery": "5.7", "Dramatiq": "2.2", "Taskiq": "0.13"}
JOBS = {
    "raftq, async def": 100_000,
    "raftq, def": 100_000,
    "Dramatiq": 10_000,
    "Taskiq": 15_000,
    "Celery": 3_000,
}
"""Some seconds of work for each library."""


@contextmanager
def redis(folder: Path) -> Iterator[str]:
    """Run a Redis that syncs once a second; return its URL."""
    (port,) = free_ports(1)
    options = f"--port {port} --bind 127.0.0.1 --appendonly yes --appendfsync everysec --save"
    server = subprocess.Popen(
        ["redis-server", *options.split(), "", "--dir", folder], stdout=subprocess.DEVNULL
    )
    try:
        while subprocess.run(["redis-cli", "-p", str(port), "ping"], capture_output=True, check=False).returncode:  # fmt: skip
            time.sleep(0.05)
        yield f"redis://127.0.0.1:{port}/"
    finally:
        server.terminate()
        server.wait()


def measure(library: str, scale: float) -> dict[str, float]:
    """Measure once, with a server that has seen no job before. Returns what ``job_worker.py`` prints."""
    is_ours = library.startswith("raftq")
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        if is_ours:
            url = stack.enter_context(LocalCluster(folder / "data", 1)).text_url()
        else:
            url = stack.enter_context(redis(folder))
        python = sys.executable if is_ours else str(ENVIRONMENT / "bin" / "python")
        command = [python, str(HERE / "job_worker.py"), str(round(JOBS[library] * scale))]
        path = os.pathsep.join([str(HERE), os.environ.get("PYTHONPATH", "")])
        environment = {**os.environ, "LIBRARY": library, "URL": url, "PYTHONPATH": path}
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, check=False, cwd=folder
        )
    if done.returncode:
        raise SystemExit(f"{library} failed:\n{done.stderr[-2000:]}")
    measured: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return measured


def make_environment() -> None:
    if not (ENVIRONMENT / "bin" / "taskiq").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", str(ENVIRONMENT)], check=True)
        pip = [str(ENVIRONMENT / "bin" / "python"), "-m", "pip", "install", "--quiet", *PACKAGES]
        subprocess.run(pip, check=True, stdout=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of the numbers of jobs")
    given = parser.parse_args()
    libraries = list(JOBS)
    if shutil.which("redis-server") is None:
        libraries = [library for library in libraries if library.startswith("raftq")]
    else:
        make_environment()
    rounds = [[measure(each, given.scale) for each in libraries] for _ in range(given.rounds)]
    rates, latencies = ({
        library: statistics.median(measured[key] for measured in of_library)
        for library, of_library in zip(libraries, zip(*rounds, strict=True), strict=True)
        if of_library[0][key] is not None
    } for key in ("jobs_a_second", "enqueue_ms"))  # fmt: skip
    print(json.dumps([*rate_rows(rates), *latency_rows(latencies)]))


def rate_rows(rates: dict[str, float]) -> list[dict[str, Any]]:
    """Return the rows of the table for throughput, and how raftq compares."""
    missing = "" if len(rates) > 2 else "redis-server is not installed: no other library measured"
    rows = []
    for library, rate in rates.items():
        ours = [rates[name] / rate for name in ("raftq, async def", "raftq, def")]
        note = f"raftq does {ours[0]:.1f} times as many, with def {ours[1]:.1f}"
        note = missing if library.startswith("raftq") else note
        rows.append(
            {"name": name_of("jobs", library), "value": rate, "unit": "jobs/s", "note": note}
        )
    return rows


def latency_rows(latencies: dict[str, float]) -> list[dict[str, Any]]:
    """Return the rows for enqueue latency."""
    ours = latencies["raftq, def"]
    return [
        {
            "name": name_of("enqueue one", library), "value": latency, "unit": "ms", "better": "lower",
            "note": "" if library.startswith("raftq") else f"raftq takes {ours / latency:.2f} times as long",
        }
        for library, latency in latencies.items()
    ]  # fmt: skip


def name_of(what: str, library: str) -> str:
    return f"{what}: {library} {VERSIONS.get(library, '')}".rstrip()


if __name__ == "__main__":
    main()
