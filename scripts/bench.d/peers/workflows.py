"""Compare workflows in raftq, DBOS and Restate: ten steps, an update, and a fan-out of 1,000 children.
The steps take and return an integer, or a pydantic model of 10 KB. Also measure the bytes that raftq writes
for a step in a long workflow.

usage: workflows.py [--rounds N] [--seconds S]

raftq and Restate have one node, and DBOS has a PostgreSQL; all sync before each response. The first call installs the
libraries, and Restate's server with ``npm``.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "lib"))
sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from comparison import Quantity, compare, python_with
from tests.support.postgres.server import PostgresServer

import raftq
from free_ports import free_ports
from local_cluster import LocalCluster
from raftq.testing import InMemoryApp
from raftq.wire.formats import encode

HERE = Path(__file__).resolve().parent
RESTATE = "@restatedev/restate-server@1.7.12"
RESTATE_FOLDER = Path(sys.prefix) / "restate"
QUANTITIES = (  # in the order in which ``workflow_library.py`` prints them
    Quantity("ten steps, one at a time", "workflows/s"),
    Quantity("ten steps, 50 at a time", "workflows/s"),
    Quantity("ten steps with a model of 10 KB, 50 at a time", "workflows/s"),
    Quantity("an update", "ms"),
    Quantity("a fan-out of 1,000", "ms"),
)
PROGRAM_S = 300.0
LONG_STEPS = 100


@contextmanager
def node(folder: Path) -> Iterator[list[str]]:
    with LocalCluster(folder / "data", 1) as cluster:
        yield [cluster.text_url()]


@contextmanager
def postgres(_folder: Path) -> Iterator[list[str]]:
    server = PostgresServer({"shared_buffers": "256MB", "synchronous_commit": "on"})
    try:
        yield [server.start().dsn]
    finally:
        server.remove()


@contextmanager
def restate(folder: Path) -> Iterator[list[str]]:
    """Yield the URLs of Restate's ingress and of its admin API, and a port for the worker."""
    if not RESTATE_FOLDER.exists():
        install = [
            "npm",
            "install",
            "--silent",
            "--ignore-scripts",
            "--prefix",
            str(RESTATE_FOLDER),
        ]
        subprocess.run([*install, RESTATE], check=True, stdout=sys.stderr)
    program = next(RESTATE_FOLDER.glob("node_modules/@restatedev/*/bin/restate-server"))
    own, ingress, admin, worker = free_ports(4)
    settings = {
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_BIND_IP": "127.0.0.1",
        "RESTATE_ADVERTISED_HOST": "127.0.0.1",
        "RESTATE_BIND_ADDRESS": f"127.0.0.1:{own}",
        "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{ingress}",
        "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{admin}",
    }
    server = subprocess.Popen(
        [program],
        cwd=folder,
        env=os.environ | settings,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield [f"http://127.0.0.1:{ingress}", f"http://127.0.0.1:{admin}", str(worker)]
    finally:
        server.kill()
        server.wait()


PEERS = {"DBOS 3.9": postgres, "Restate 1.7": restate}


def measure(library: str, seconds: float) -> dict[Quantity, float]:
    """Measure a library once, while only its own server runs."""
    python = python_with("workflow-peers") if library in PEERS else sys.executable
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as name,
        PEERS.get(library, node)(Path(name)) as addresses,
    ):
        program = [python, str(HERE / "workflow_library.py"), library.split(maxsplit=1)[0]]
        words = [*program, str(seconds), *addresses]
        output = subprocess.check_output(words, cwd=name, timeout=PROGRAM_S)
    return dict(zip(QUANTITIES, json.loads(output.splitlines()[-1]), strict=True))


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
    size = sum(len(encode(request)) for request in requests) / LONG_STEPS
    return {
        "name": f"steps, {LONG_STEPS} of 1 kB: bytes written",
        "value": size,
        "unit": "B/step",
        "note": "a step writes only its own result",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="for each figure of a round")
    given = parser.parse_args()
    rows = compare(list(PEERS), lambda library: measure(library, given.seconds), given.rounds)
    print(json.dumps([*rows, bytes_row()]))


if __name__ == "__main__":
    main()
