"""Workflows, for tests that kill their workers. Each step gives another result whenever it runs."""

import os
import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import raftq

LOG_VARIABLE: Final = "STEPS_LOG"  # names the file in which the function writes what it got
RESULTS: Final = 8  # of steps and child jobs, besides the signal

app = raftq.App("/stepping")


def token(_step: int) -> str:
    """Return a value that is unique to this run."""
    return secrets.token_hex(8)


@app.job
def part(step: int) -> str:
    """Return it from a job of its own."""
    return token(step)


@app.workflow(attempts=0)
def stepping(flow: raftq.Flow, number: int) -> list[str]:
    """Run some steps and child jobs, sleep, and wait for a signal."""
    results: list[str] = []

    def take(*given: str) -> None:
        with Path(os.environ[LOG_VARIABLE]).open("a", encoding="ascii") as file:
            for result in given:
                file.write(f"{number} {len(results)} {result}\n")
                results.append(result)

    for step in range(3):
        take(flow.step(token, step))
    flow.sleep("100ms")
    take(*flow.map(part, range(2)))
    for step in range(3):
        take(flow.step(token, step))
    return [*results, flow.receive("last")]


def step_violations(results: Mapping[int, list[str]], seen: Path) -> Iterator[str]:
    """Return a violation for each step whose result ever differed from the one in the job's result."""
    got: defaultdict[tuple[int, int], set[str]] = defaultdict(set)
    for line in seen.read_text("ascii").splitlines():
        job, place, given = line.split()
        got[int(job), int(place)].add(given)
    for number, result in results.items():
        for step in range(RESULTS):
            if got[number, step] != {result[step]}:
                yield f"step {step} of job {number} gave {got[number, step]}, and the job {result[step]}"
