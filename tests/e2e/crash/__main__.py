"""``scripts/e2e crash``: run crash rounds, and print a summary. The exit code is 1 if a guarantee was violated."""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path

from tests.e2e.crash.cluster_rounds import ClusterRounds
from tests.e2e.crash.worker_rounds import WorkerRounds


def crash_workers(workers: int, nodes: int, seconds: float, seed: int) -> int:
    with tempfile.TemporaryDirectory(prefix="raftq-crash-") as directory:
        rounds = WorkerRounds(Path(directory), workers, nodes, seed)
        found = rounds.run(seconds)
        sys.stdout.write("".join(f"{line}\n" for line in [*found[:50], rounds.summary()]))
    sys.stdout.write(f"{len(found)} violations\n")
    return 1 if found else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/e2e crash")
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--nodes", type=int, default=1, help="1: a standalone node")
    parser.add_argument(
        "--workers", type=int, default=0, help="inject faults into this many worker processes"
    )
    parser.add_argument(
        "--seconds", type=float, default=120, help="the duration of a run with --workers"
    )
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32)
    parser.add_argument("--snapshot-bytes", type=int, default=2**20)
    options = parser.parse_args()
    if options.workers:
        return crash_workers(options.workers, options.nodes, options.seconds, options.seed)
    write = sys.stdout.write
    write(f"{options.rounds} rounds, seed {options.seed}\n")
    sys.stdout.flush()
    began = time.monotonic()
    flags = ("--snapshot-bytes", str(options.snapshot_bytes))
    with tempfile.TemporaryDirectory(prefix="raftq-crash-") as directory:
        rounds = ClusterRounds(Path(directory), options.nodes, options.seed, *flags)
        load = asyncio.run(rounds.run(options.rounds))
    write("".join(f"{violation}\n" for violation in load.findings[:50]))
    write(f"{options.rounds} faults in {time.monotonic() - began:.0f} s: {load.summary()}\n")
    return 1 if load.findings else 0


sys.exit(main())
