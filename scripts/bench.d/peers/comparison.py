"""Shared code of ``scripts/bench compare``: run Redis, install other libraries, and build the table's rows."""

import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "lib"))

from bench_table.rows import number
from free_ports import free_ports
from local_cluster import LocalCluster

HERE: Final = Path(__file__).resolve().parent
RAFTQ: Final = "raftq"  # raftq's name in the list of compared systems
_RAFTQ_PATH: Final = os.environ.get("PYTHONPATH", "")  # selects the version of raftq


class Quantity(NamedTuple):
    """One thing that is measured for each system."""

    name: str
    unit: str  # "ms" for a latency; all others are rates


def compare(
    systems: Sequence[str], measure: Callable[[str], Mapping[Quantity, float]], rounds: int
) -> list[dict[str, Any]]:
    """Measure raftq and the other systems in turns, and return the medians as rows of the table."""
    samples: dict[Quantity, dict[str, list[float]]] = {}
    for _ in range(rounds):
        for system in (RAFTQ, *systems):
            with patch.dict(os.environ, PYTHONPATH=_RAFTQ_PATH if system == RAFTQ else ""):
                for quantity, value in measure(system).items():
                    samples.setdefault(quantity, {}).setdefault(system, []).append(value)
    return [
        _row(quantity, system, samples[quantity])
        for quantity in samples
        for system in samples[quantity]
    ]


def _row(quantity: Quantity, system: str, samples: Mapping[str, list[float]]) -> dict[str, Any]:
    values = samples[system]
    median = statistics.median(values)
    notes = [f"{number(min(values))} to {number(max(values))}"] if len(values) > 1 else []
    if system != RAFTQ and RAFTQ in samples:
        notes.append(f"{RAFTQ}: x{statistics.median(samples[RAFTQ]) / median:.2f}")
    return {
        "name": f"{quantity.name}: {system}",
        "value": median,
        "unit": quantity.unit,
        "better": "lower" if quantity.unit == "ms" else "higher",
        "note": "; ".join(notes),
    }


def with_version(system: str, *command: str | Path) -> str:
    """Return a name such as ``"Redis 8.8"``, with the version that a command prints."""
    versions = re.findall(r"\d+\.\d+", subprocess.check_output(command, text=True))
    return f"{system} {versions[0]}"


def python_with(name: str) -> str:
    """Return the Python of an environment that ``scripts/requirements`` locks. The first call creates it."""
    folder = Path(sys.prefix) / name
    locked = HERE.parents[1] / "requirements" / f"{name}.txt"
    python = str(folder / "bin" / "python")
    installed = folder / "packages"
    if not installed.exists() or installed.read_text() != locked.read_text():
        subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
        pip = [python, "-m", "pip", "install", "--quiet", "-r", str(locked)]
        subprocess.run(pip, check=True, stdout=sys.stderr)
        installed.write_text(locked.read_text())
    return python


@contextmanager
def _redis(folder: Path) -> Iterator[str]:
    """Run a Redis that syncs before each response, as raftq does, and return its URL."""
    (port,) = free_ports(1)
    options = f"--port {port} --bind 127.0.0.1 --appendonly yes --appendfsync always --save"
    server = subprocess.Popen(
        ["redis-server", *options.split(), "", "--dir", folder], stdout=subprocess.DEVNULL
    )
    try:
        while subprocess.run(
            ["redis-cli", "-p", str(port), "ping"], capture_output=True, check=False
        ).returncode:
            if server.poll() is not None:
                raise SystemExit("Redis does not start")
            time.sleep(0.05)
        yield f"redis://127.0.0.1:{port}/"
    finally:
        server.terminate()
        server.wait()


def measure_library(
    library: str, interpreter: str, program: str, size: int, *, over_http: bool = False
) -> dict[str, Any]:
    """Run a program of this directory with a server that has seen no job before, and return the JSON that it prints.

    The server is one raftq node, or Redis. The variables ``LIBRARY`` and ``URL`` tell the program what to use.
    """
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        if library.startswith("raftq"):
            cluster = stack.enter_context(LocalCluster(folder / "data", 1))
            url = f"http://{cluster.addresses('http')[0]}" if over_http else cluster.text_url()
        else:
            url = stack.enter_context(_redis(folder))
        path = os.pathsep.join([str(HERE), os.environ["PYTHONPATH"]])
        done = subprocess.run(
            [interpreter, str(HERE / program), str(size)],
            env={**os.environ, "LIBRARY": library, "URL": url, "PYTHONPATH": path},
            capture_output=True, text=True, check=False, cwd=folder,
        )  # fmt: skip
    if done.returncode:
        raise SystemExit(f"{library} failed:\n{done.stderr[-2000:]}")
    measured: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return measured
