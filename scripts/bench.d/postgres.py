"""Compare the throughput of a node on PostgreSQL with that of other queues on the same server.

usage: postgres.py [--in-flight N] [--seconds S] [--no-peers] [--beside COMMIT [--runs N]]

A PostgreSQL server of its own, with fsync and synchronous_commit on. A cycle is insert, claim and delete, each
acknowledged before the next is sent. The other queues (PgQueuer, Procrastinate) run by their own producers and workers,
installed in a separate environment on the first run.

With --beside, nodes of this version and of that commit alternate on the same server, each with its own schema. The
exit code is 1 if this version has less than 90 % of the other's throughput.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from comparison import python_with
from tests.support.postgres.server import PostgresServer
from tests.support.processes.node import NodeProcess, run_raftqd

from bench_table.earlier import unpacked

ROOT = Path(__file__).resolve().parents[2]
SERVER = {"shared_buffers": "256MB", "max_wal_size": "4GB", "synchronous_commit": "on"}
PEERS = {"pgqueuer": 5_000, "procrastinate": 2_000}  # job counts that take a few seconds each
HERE = Path(__file__).resolve().parent
PEER_S = 300.0
MIN_RATIO = 0.9


def run(*command: str) -> str:
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=PEER_S,
    )
    if done.returncode:
        raise SystemExit(f"{' '.join(command)} failed:\n{done.stderr[-2000:]}")
    return done.stdout


def own_figures(
    server: PostgresServer, in_flight: int, seconds: float, sources: dict[str, str] | None = None
) -> list[dict[str, Any]]:
    """Measure a node on a new schema. ``sources`` is the environment that selects another version."""
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder:
        database = (
            "--postgres-dsn",
            server.dsn,
            "--postgres-schema",
            f"raftq_{os.urandom(4).hex()}",
        )
        run_raftqd("pg", "init", *database, cwd=Path(folder), env=sources).check_returncode()
        flags = ("--backend", "postgres", *database)
        with NodeProcess(Path(folder) / "data", *flags, env=sources) as node:
            client = str(HERE / "text_client.py")
            load = ("--in-flight", str(in_flight), "--seconds", str(seconds))
            figures: list[dict[str, Any]] = json.loads(
                run(sys.executable, client, node.facts["text"], *load)
            )
    for figure in figures:
        figure["name"] = f"postgres: {figure['name']}"
        figure.pop("cpu_s")  # the client's CPU time says little without that of node and database
        figure.pop("cycles")
    return figures


def compare(server: PostgresServer, given: argparse.Namespace) -> int:
    """Print the throughput of both versions, run by run, and return the exit code."""
    ratios = []
    with unpacked(given.beside) as earlier, unpacked(None) as ours:
        for _ in range(given.runs):
            new, old = (
                own_figures(server, given.in_flight, given.seconds, sources)[0]["value"]
                for sources in (ours, earlier)
            )
            print(f"this version {new:.0f} cycles/s, {given.beside} {old:.0f} cycles/s", flush=True)
            ratios.append(new / old)
    ratio = statistics.median(ratios)
    print(f"median ratio {ratio:.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    return int(ratio < MIN_RATIO)


def peer_figure(server: PostgresServer, name: str, own: float) -> dict[str, Any]:
    python = python_with("postgres-peers")
    if name == "pgqueuer":
        run(python, "-m", "pgqueuer", "--pg-dsn", server.dsn, "install")
    output = run(python, str(HERE / "postgres_library.py"), name, server.dsn, str(PEERS[name]))
    rate = json.loads(output.splitlines()[-1])["jobs_a_second"]
    return {
        "name": f"postgres: {name}, its own worker",
        "value": rate,
        "unit": "cycles/s",
        "better": "higher",
        "note": f"raftq does {own / rate:.1f} times as many",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--in-flight", type=int, default=256)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--no-peers", action="store_true")
    parser.add_argument("--beside", metavar="COMMIT")
    parser.add_argument("--runs", type=int, default=5)
    given = parser.parse_args()
    os.environ["PYTHONPATH"] = ""
    server = PostgresServer(SERVER)
    try:
        server.start()
        if given.beside:
            raise SystemExit(compare(server, given))
        figures = own_figures(server, given.in_flight, given.seconds)
        if not given.no_peers:
            figures += [peer_figure(server, name, figures[0]["value"]) for name in PEERS]
    finally:
        server.remove()
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
