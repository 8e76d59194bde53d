"""Run many jobs that return large results at the same time, and count how often the jobs are executed.

usage: python -m tests.chaos.burst URL JOBS RESULT_BYTES LEASE_S

Four workers, each with its own client, have a slot for every job. The program prints a ``Burst`` as JSON.
"""

import asyncio
import json
import secrets
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import raftq

WORKERS: Final = 4
_CHAOS_JOBS: Final = 16
_CHAOS_BYTES: Final = 1_500_000  # all results must fit on the small disks of a chaos run
# The lease is shorter than the time to replicate all results over a throttled link. This tests that a job does not run
# again while its result is still being committed.
_CHAOS_LEASE_S: Final = 6.0
_CHAOS_WAIT_S: Final = 90.0


class Burst(NamedTuple):
    """The result of a burst. ``seconds`` is the time from the start of the workers until the last job is committed."""

    runs: int
    wrong_results: int
    seconds: float


async def run_burst(url: str, jobs: int, result_bytes: int, lease_s: float) -> Burst:
    """Run the jobs, check their results, and delete them."""
    app = raftq.App(f"/large-results/{secrets.token_hex(4)}", url)
    runs = 0
    text = secrets.token_hex(result_bytes // 2)

    @app.job(keep="10m")
    async def render(number: int) -> str:
        nonlocal runs
        runs += 1
        return f"{number}{text}"

    handles = [await render.aenqueue(number) for number in range(jobs)]
    workers = [app.worker(concurrency=jobs // WORKERS, lease=lease_s) for _ in range(WORKERS)]
    async with raftq.AsyncClient(url) as client, asyncio.TaskGroup() as group:
        began_s = time.monotonic()
        for worker in workers:
            group.create_task(worker.serve())
        while sum(worker.stats.done + worker.stats.moved for worker in workers) < jobs:
            await asyncio.sleep(0.1)
        seconds = time.monotonic() - began_s
        for worker in workers:
            worker.stop()
        wrong = [await job.aresult() != f"{number}{text}" for number, job in enumerate(handles)]
        await client.delete_tasks(queue=f"{render.queue}/done/gc=0")
    return Burst(runs, sum(wrong), seconds)


async def check_burst(url: str, *, is_single_fault: bool = True) -> str:
    """Run a burst in a subprocess, and return a violation message, or "" if there is none.

    If other faults may be active, failed calls and repeated runs are tolerated, and only wrong results are violations.
    """
    arguments = map(str, (url, _CHAOS_JOBS, _CHAOS_BYTES, _CHAOS_LEASE_S))
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, *arguments,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, cwd=Path(__file__).parents[2],
    )  # fmt: skip
    try:
        output, errors = await asyncio.wait_for(process.communicate(), _CHAOS_WAIT_S)
    except TimeoutError:
        output = b""
        errors = b"timed out"
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if not output:
        return (
            f"call failed: a burst of large results got {errors[-500:]!r}"
            if is_single_fault
            else ""
        )
    burst = Burst(*json.loads(output))
    if burst.wrong_results:
        return f"corrupt value: {burst.wrong_results} large results are wrong"
    if burst.runs > _CHAOS_JOBS and is_single_fault:
        return f"repeated work: {_CHAOS_JOBS} jobs with large results ran {burst.runs} times"
    return ""


def main(url: str, jobs: str, result_bytes: str, lease_s: str) -> None:
    burst = asyncio.run(run_burst(url, int(jobs), int(result_bytes), float(lease_s)))
    json.dump(burst, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
