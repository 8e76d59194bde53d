"""``scripts/e2e upgrades``: many changes of the version, one line of result; exit code 1 if a promise was broken."""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.support.upgrades.earlier_version import FIRST_FORMAT, environment_of
from tests.support.upgrades.rounds import UpgradeRounds


def order_of(names: list[str], changes: int, chance: random.Random) -> list[str]:
    """Choose nodes by chance, and then those that would be left with the earlier version."""
    order = chance.choices(names, k=changes)
    return order + [name for name in names if order.count(name) % 2 == 0]


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/e2e upgrades")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--changes", type=int, default=50)
    parser.add_argument("--earlier", default=FIRST_FORMAT, help="commit of the earlier version")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32)
    options = parser.parse_args()
    names = [f"n{number + 1}" for number in range(options.nodes)]
    order = order_of(names, options.changes, random.Random(options.seed))
    sys.stdout.write(f"{len(order)} changes, seed {options.seed}\n")
    sys.stdout.flush()
    with tempfile.TemporaryDirectory(prefix="raftq-upgrades-") as directory:
        folder = Path(directory)
        earlier = environment_of(options.earlier, folder / "earlier")
        rounds = UpgradeRounds(folder, options.nodes, options.seed, earlier)
        load = asyncio.run(rounds.change_versions(order))
    sys.stdout.write("".join(f"{sentence}\n" for sentence in load.broken[:50]))
    sys.stdout.write(f"{load.summary()}\n")
    return 1 if load.broken else 0


sys.exit(main())
