"""Check many random workflows: ``scripts/e2e workflows``."""

import argparse
import logging
import sys
from collections import Counter
from pathlib import Path

from tests.workflows import operators, properties


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/e2e workflows", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--programs", type=int, default=100)
    parser.add_argument(
        "--no-faults", action="store_true", help="skip the runs with a fault at each write"
    )
    parser.add_argument("--write", type=Path, metavar="FILE", help="only store the journals")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="only replay stored journals")
    options = parser.parse_args()
    logging.disable()
    seeds, counts = range(options.first, options.first + options.programs), Counter[str]()
    if options.write:
        properties.write_journals(options.write, seeds)
        return
    if options.replay:
        counts, seeds = properties.check_replay(options.replay), range(0)
    for seed in seeds:
        try:
            counts += properties.check_uninterrupted(seed) + properties.check_requeue(seed)
            counts += properties.check_fork(seed) + operators.check_operator(seed)
            counts += properties.check_releases(seed) + operators.check_operator_and_releases(seed)
            if not options.no_faults:
                counts += properties.check_faults(seed) + properties.check_shutdowns(seed)
        except AssertionError as error:
            counts["failed"] += 1
            sys.stdout.write(f"seed {seed}: {str(error)[:1_500]}\n")
    sys.stdout.write("".join(f"{name}: {count}\n" for name, count in sorted(counts.items())))
    sys.exit(bool(counts["failed"]))


main()
