"""Run EntroQ's published Python clients, which ``scripts/lib/install-entroq-clients`` installs.

    python -m tests.e2e.entroq.clients 10000 0.15.0 0.14.0 cluster postgres

This command lets each version process 10,000 tasks on three nodes, kills the leader twice meanwhile, and prints the
results.
"""

import os
import subprocess
import sys
import tempfile
import time
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

import raftq
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.deployments import OF_THREE
from tests.support.processes.node import REPOSITORY

VERSIONS: Final = ("0.14.0", "0.15.0")
PROGRAMS: Final = REPOSITORY / "tests" / "integration" / "entroq" / "programs"
OUT: Final = "/entroq/out"
IN: Final = "/entroq/in"


def python_of(version: str) -> Path:
    """Return the interpreter that has this version of the client. Create the virtual environments if needed.

    Raises:
        AssertionError: the installation failed.
    """
    folder = REPOSITORY / ".venv-entroq" / version
    if not (folder / "ready").exists():
        made = subprocess.run(
            [REPOSITORY / "scripts/lib/install-entroq-clients"],
            env={**os.environ, "PYTHON": sys.executable},
            capture_output=True,
            text=True,
            check=False,
        )
        assert made.returncode == 0, made.stderr
    return folder / "bin" / "python"


def run_program(version: str, name: str, *arguments: str, timeout_s: float) -> str:
    """Run a program with this version of the client, and return its stdout."""
    ran = subprocess.run(
        [python_of(version), PROGRAMS / name, *arguments],
        capture_output=True, text=True, timeout=timeout_s, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout[-2_000:] + ran.stderr[-6_000:]
    return ran.stdout


class Found(NamedTuple):
    """The counts of unprocessed tasks, results and leader kills after a run, and its duration."""

    left: int
    results: int
    values: int  # the number of distinct results
    kills: int
    seconds: float


def process(version: str, tasks: int, cluster: ClusterProcess, folder: Path) -> Found:
    """Process tasks with EntroQ's client. Kill the leader after one third of them, and again after two thirds."""
    began_s = time.monotonic()
    kills = 0
    urls = [node.http_url for node in cluster.nodes.values()]
    log = folder / "program.log"
    with log.open("w") as errors, subprocess.Popen(
        [python_of(version), PROGRAMS / "process.py", str(tasks), *urls],
        stdout=subprocess.PIPE, stderr=errors, text=True,
    ) as program:  # fmt: skip
        try:
            assert program.stdout is not None
            down = ""
            for line in program.stdout:
                begun = int(line) if line.strip().isdigit() else 0
                if kills < 2 and begun >= (kills + 1) * tasks // 3:
                    if down:
                        cluster.start(down)
                    down = cluster.leader()
                    cluster.kill(down)
                    kills += 1
            code = program.wait(60)
        finally:
            program.kill()
    assert code == 0, log.read_text(errors="replace")[-6_000:]
    if down:
        cluster.start(down)
    with raftq.Client(cluster.text_url()) as client:
        counts = {queue.name: queue.tasks for queue in client.queues(exact=[IN, OUT])}
        rows = client.tasks(id=[f"out-{number}" for number in range(tasks)], limit=tasks)
    values = len({task.value for task in rows})
    seconds = time.monotonic() - began_s
    return Found(counts.get(IN, 0), counts.get(OUT, 0), values, kills, seconds)


def main(arguments: list[str]) -> int:
    """Run ``process`` for each client version and deployment, print the results, and return the exit code."""
    kinds = [word for word in arguments if word in OF_THREE] or ["cluster"]
    numbers = [word for word in arguments if word.isdigit()]
    versions = [word for word in arguments if word in VERSIONS] or VERSIONS
    if set(arguments) - {*kinds, *numbers, *versions}:
        sys.exit("usage: [TASKS] [0.14.0] [0.15.0] [cluster] [postgres]")
    tasks = int(numbers[0]) if numbers else 10_000
    failed = False
    for version, kind in product(versions, kinds):
        with (
            tempfile.TemporaryDirectory(prefix="raftq-entroq-") as folder,
            OF_THREE[kind](Path(folder)) as nodes,
        ):
            found = process(version, tasks, nodes, Path(folder))
        is_right = found[:4] == (0, tasks, tasks, 2)
        failed = failed or not is_right
        sys.stdout.write(
            f"entroq {version}, {kind}: {tasks} tasks, leader killed {found.kills} times, {found.results} results,"
            f" {found.values} different, {found.left} left, {found.seconds:.0f} s:"
            f" {'exactly once each' if is_right else 'WRONG'}\n"
        )
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
