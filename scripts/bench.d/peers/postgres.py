"""Compare the throughput of a node on PostgreSQL with that of other queues on PostgreSQL.

usage: postgres.py [--in-flight N] [--seconds S] [--runs N] [--no-peers] [--beside COMMIT]

The systems alternate, each on a new PostgreSQL server with fsync and synchronous_commit on. A cycle is insert, claim
and delete, each acknowledged before the next is sent. The other queues (PgQueuer, Procrastinate) run by their own
producers and workers, installed in a separate environment on the first run.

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
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "lib"))
sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from comparison import RAFTQ, Quantity, compare, python_with, with_version
from tests.support.postgres.server import PostgresServer
from tests.support.processes.node import NodeProcess, run_raftqd

from bench_table.earlier import unpacked

ROOT = Path(__file__).resolve().parents[3]
SERVER = {"shared_buffers": "256MB", "max_wal_size": "4GB", "synchronous_commit": "on"}
PEERS = {"PgQueuer": 5_000, "Procrastinate": 2_000}  # job counts that take a few seconds each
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


def own_rate(
    server: PostgresServer, in_flight: int, seconds: float, sources: dict[str, str] | None = None
) -> float:
    """Return the cycles per second on a new schema. ``sources`` is the environment that selects another version."""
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
            client = str(HERE.parent / "text_client.py")
            load = ("--in-flight", str(in_flight), "--seconds", str(seconds))
            figures = json.loads(run(sys.executable, client, node.facts["text"], *load))
    return float(figures[0]["value"])


def compare_versions(server: PostgresServer, given: argparse.Namespace) -> int:
    """Print the throughput of both versions, run by run, and return the exit code."""
    ratios = []
    with unpacked(given.beside) as earlier, unpacked(None) as ours:
        for _ in range(given.runs):
            new, old = (
                own_rate(server, given.in_flight, given.seconds, sources)
                for sources in (ours, earlier)
            )
            print(f"this version {new:.0f} cycles/s, {given.beside} {old:.0f} cycles/s", flush=True)
            ratios.append(new / old)
    ratio = statistics.median(ratios)
    print(f"median ratio {ratio:.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    return int(ratio < MIN_RATIO)


def peer_rate(server: PostgresServer, name: str) -> float:
    python, package = python_with("postgres-peers"), name.lower()
    if package == "pgqueuer":
        run(python, "-m", "pgqueuer", "--pg-dsn", server.dsn, "install")
    output = run(python, str(HERE / "postgres_library.py"), package, server.dsn, str(PEERS[name]))
    return float(json.loads(output.splitlines()[-1])["jobs_a_second"])


def peer_with_version(name: str) -> str:
    code = f"import importlib.metadata as m; print(m.version({name!r}))"
    return with_version(name, python_with("postgres-peers"), "-c", code)


@contextmanager
def new_server() -> Iterator[PostgresServer]:
    server = PostgresServer(SERVER)
    try:
        server.start()
        yield server
    finally:
        server.remove()


def measure(system: str, given: argparse.Namespace) -> dict[Quantity, float]:
    """Measure raftq, or a peer such as ``"PgQueuer 1.6"``, on a new server."""
    with new_server() as server:
        if system == RAFTQ:
            rate = own_rate(server, given.in_flight, given.seconds)
        else:
            rate = peer_rate(server, system.partition(" ")[0])
    return {Quantity("PostgreSQL", "cycles/s"): rate}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--in-flight", type=int, default=256)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--no-peers", action="store_true")
    parser.add_argument("--beside", metavar="COMMIT")
    parser.add_argument("--runs", type=int, default=5)
    given = parser.parse_args()
    os.environ["PYTHONPATH"] = ""
    if given.beside:
        with new_server() as server:
            raise SystemExit(compare_versions(server, given))
    peers = [] if given.no_peers else [peer_with_version(name) for name in PEERS]
    print(json.dumps(compare(peers, lambda system: measure(system, given), given.runs)))


if __name__ == "__main__":
    main()
