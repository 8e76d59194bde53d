"""Check many random workflows: ``scripts/e2e workflows``."""

import argparse
import logging
import sys
from collections import Counter
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Final

import raftq
from tests.workflows import (
    answers,
    batches,
    incidents,
    operators,
    postponements,
    properties,
    residency,
    streams,
    tenants,
    values,
)

CHECKS: Final[dict[str, Callable[[int], Counter[str]]]] = {
    "uninterrupted": properties.check_uninterrupted,
    "residency": residency.check_residency,
    "requeue": properties.check_requeue,
    "fork": properties.check_fork,
    "operator": operators.check_operator,
    "releases": properties.check_releases,
    "operator-and-releases": operators.check_operator_and_releases,
    "incidents": incidents.check_incidents,
    "streams": streams.check_streams,
    "updates": properties.check_updates,
    "answers": answers.check_answers,
    "rollbacks": properties.check_rollbacks,
    "batches": batches.check_batches,
    "tenants": tenants.check_tenants,
    "values": values.check_values,
    "postponements": postponements.check_postponements,
}
CHECKS_WITH_FAULTS: Final[dict[str, Callable[[int], Counter[str]]]] = {
    "faults": properties.check_faults,
    "shutdowns": properties.check_shutdowns,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/e2e workflows", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--programs", type=int, default=100)
    parser.add_argument(
        "--no-faults", action="store_true", help="skip the runs with a fault at each write"
    )
    parser.add_argument(
        "--only", action="append", choices=[*CHECKS, *CHECKS_WITH_FAULTS], help="run this check"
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
    checks = CHECKS if options.no_faults else CHECKS | CHECKS_WITH_FAULTS
    if options.only:
        checks = {name: (CHECKS | CHECKS_WITH_FAULTS)[name] for name in options.only}
    for seed, (name, check) in product(seeds, checks.items()):
        try:
            counts += check(seed)
        except (AssertionError, raftq.RaftqError) as error:
            counts["failed"] += 1
            sys.stdout.write(f"seed {seed}, {name}: {error!r:.1500}\n")
    sys.stdout.write("".join(f"{name}: {count}\n" for name, count in sorted(counts.items())))
    sys.exit(bool(counts["failed"]))


main()
