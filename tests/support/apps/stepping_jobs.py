"""Workflows for tests that kill workers. Each run of a step returns a unique result, which exposes repeated steps."""

import os
import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import raftq

# Names the file in which each step logs the results of the earlier steps.
LOG_VARIABLE: Final = "STEPS_LOG"
RESULTS: Final = 8  # the number of results of steps and child jobs in one workflow

app = raftq.App("/stepping")


def token(number: int, earlier: list[str]) -> str:
    """Log the results that have led to this step, and return a value that is unique to this run.

    The workflow's body must not log them: it sees a result before it is stored, whereas a step begins only afterwards.
    """
    lines = [f"{number} {place} {result}\n" for place, result in enumerate(earlier)]
    with Path(os.environ[LOG_VARIABLE]).open("ab", buffering=0) as file:
        file.write("".join(lines).encode())
    return secrets.token_hex(8)


@app.job
def part(_item: int) -> str:
    """Return a unique value from a child job."""
    return secrets.token_hex(8)


@app.workflow(attempts=0)
def stepping(flow: raftq.Flow, number: int) -> list[str]:
    """Run some steps and child jobs, sleep, and wait for a signal."""
    results: list[str] = []
    for _ in range(3):
        results += [flow.step(token, number, results)]
    flow.sleep("100ms")
    results += flow.map(part, range(2))
    for _ in range(3):
        results += [flow.step(token, number, results)]
    flow.step(token, number, results)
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
                yield f"step {step} of job {number} gave {got[number, step]}, but the job returned {result[step]}"
