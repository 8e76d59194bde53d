"""``scripts/e2e upgrades``: upgrade and downgrade nodes under load. The exit code is 1 if a guarantee was violated."""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from pathlib import Path

from raftq_cluster.core.rules import NEWEST
from tests.e2e.upgrades.later import later_environment
from tests.e2e.upgrades.rounds import UpgradeRounds, Versions
from tests.e2e.upgrades.versions import environment_of, latest_release
from tests.support.state_machine.later_version import LATER


def order_of(names: list[str], changes: int, rng: random.Random) -> list[str]:
    """Return a random order in which nodes switch versions, such that each ends on the later version."""
    order = rng.choices(names, k=changes)
    return order + [name for name in names if order.count(name) % 2 == 0]


def versions_of(earlier: str, folder: Path) -> Versions:
    """Prepare the two versions in ``folder``, and print which they are."""
    if earlier:
        sys.stdout.write(f"from {earlier} to this checkout\n")
        return Versions(environment_of(earlier, folder), None, NEWEST)
    sys.stdout.write(
        "There is no release tag in this checkout, so NO UPGRADE FROM A RELEASE IS TESTED.\n"
        "from this checkout to a simulated later version\n"
    )
    return Versions(None, later_environment(folder), LATER)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/e2e upgrades")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--changes", type=int, default=50)
    parser.add_argument(
        "--earlier", default=latest_release(), help="tag or commit; default: the latest release"
    )
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32)
    options = parser.parse_args()
    names = [f"n{number + 1}" for number in range(options.nodes)]
    order = order_of(names, options.changes, random.Random(options.seed))
    sys.stdout.write(f"{len(order)} changes, seed {options.seed}\n")
    with tempfile.TemporaryDirectory(prefix="raftq-upgrades-") as directory:
        folder = Path(directory)
        versions = versions_of(options.earlier, folder / "version")
        sys.stdout.flush()
        rounds = UpgradeRounds(
            folder, options.nodes, options.seed, versions, "--snapshot-bytes", "65536"
        )
        load = asyncio.run(rounds.change_versions(order))
    sys.stdout.write("".join(f"{violation}\n" for violation in load.findings[:50]))
    sys.stdout.write(f"{load.summary()}\n")
    return 1 if load.findings else 0


sys.exit(main())
