"""The command ``scripts/swarm``."""

import argparse
import itertools
import secrets
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

from tests.swarm.generator import is_about_tenants
from tests.swarm.search import run_seed, shrink

_BATCH = 250  # episodes that a process runs at a time
_PROGRESS_EVERY = 2_000


def _failed_seeds(seeds: list[int]) -> list[tuple[int, str]]:
    # Every seventh seed also runs negated, which selects large values.
    both = itertools.chain(seeds, [-seed for seed in seeds if seed % 7 == 0])
    return [(seed, failure.check) for seed in both if (failure := run_seed(seed))]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/swarm",
        description="Test the state machine with random combinations of all features."
        " Prints a shrunk episode for each check that fails, and then exits with 1.",
    )
    parser.add_argument("--episodes", type=int, default=10_000, help="default: %(default)s")
    parser.add_argument(
        "--from", dest="first", type=int, metavar="SEED", help="the first seed; default: random"
    )
    parser.add_argument(
        "--tenants",
        action="store_true",
        help="only seeds whose episodes have several groups with backlogs",
    )
    parser.add_argument("--jobs", type=int, default=1, help="processes; default: %(default)s")
    options = parser.parse_args()
    if options.episodes < 1 or options.jobs < 1:
        parser.error("--episodes and --jobs must be at least 1")
    first = secrets.randbelow(10**9) if options.first is None else options.first
    wanted = (
        filter(is_about_tenants, itertools.count(first))
        if options.tenants
        else itertools.count(first)
    )
    seeds = list(itertools.islice(wanted, options.episodes))
    print(f"Running the seeds {seeds[0]} to {seeds[-1]}", flush=True)
    failed = Counter[str]()
    started = time.monotonic()
    with ProcessPoolExecutor(options.jobs) as pool:
        for done in range(0, len(seeds), _PROGRESS_EVERY):
            block = seeds[done : done + _PROGRESS_EVERY]
            batches = [block[start : start + _BATCH] for start in range(0, len(block), _BATCH)]
            for seed, check in itertools.chain.from_iterable(pool.map(_failed_seeds, batches)):
                failed[check] += 1
                if failed[check] == 1 and (failure := run_seed(seed)):
                    print(f"\nSeed {seed}: {check}\n{shrink(failure).report()}\n", flush=True)
            elapsed = time.monotonic() - started
            print(
                f"{done + len(block)} episodes, {failed.total()} failed, {elapsed:.0f} s",
                flush=True,
            )
    for check, count in failed.most_common():
        print(f"{count:8} {check}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
