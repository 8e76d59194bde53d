"""``scripts/e2e upgrades``: upgrade and roll back nodes under load. The exit code is 1 if a guarantee was violated."""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from pathlib import Path

from raftq_cluster.core.rules import oldest_peer_format
from tests.chaos.report import say
from tests.e2e.upgrades.rounds import UpgradeRounds
from tests.e2e.upgrades.setups import SETUPS
from tests.e2e.upgrades.versions import (
    NoHistoryError,
    Version,
    environment_of,
    latest_release,
    version_in,
)
from tests.support.processes.node import REPOSITORY


def run_setups(names: list[str], folder: Path, earlier: Version, later: Version, seed: int) -> bool:
    """Upgrade these deployments in turn, print the results, and return whether all have passed."""
    results = {}
    for name in names:
        say(f"--- {name}")
        (folder / name).mkdir()
        findings = asyncio.run(UpgradeRounds(folder / name, earlier, later, seed).run(name))
        for finding in findings[:50]:
            say(f"VIOLATION: {finding}")
        results[name] = not findings
    for name, has_passed in results.items():
        say(f"{'ok  ' if has_passed else 'FAIL'}  {name}")
    return all(results.values())


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/e2e upgrades")
    parser.add_argument(
        "earlier", nargs="?", default=latest_release(), help="tag or commit; default: %(default)s"
    )
    parser.add_argument("--setup", action="append", choices=SETUPS, help="default: each in turn")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32)
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="raftq-upgrades-"))
    try:
        environment_of(options.earlier, folder / "sources")
    except NoHistoryError as error:
        folder.rmdir()
        parser.error(str(error))
    earlier = version_in(folder / "sources", "earlier", folder)
    later = version_in(REPOSITORY, "checkout", folder)
    if earlier.log_format < oldest_peer_format(later.log_format):
        shutil.rmtree(folder)
        parser.error(
            f"{options.earlier} cannot run beside this checkout: see scripts/e2e skipped-release"
        )
    say(f"from {options.earlier} to this checkout, seed {options.seed}; files in {folder}")
    if not run_setups(options.setup or list(SETUPS), folder, earlier, later, options.seed):
        say(f"the logs and data directories are in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


sys.exit(main())
