"""Measure a cluster's throughput in large cases, relative to small ones.

usage: scaling.py [--rounds N] [--only WORD]

Each of the two cases has its own cluster, and their clients alternate. ``text_client.py`` keeps 64 cycles in flight,
or 8 with large values. All nodes run on this machine, so a cluster of five has less CPU time for each node than one of
three.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from local_cluster import LocalCluster
from raftq import AsyncClient, Insert

HERE = Path(__file__).resolve().parent
SECONDS = "3"
MANY_QUEUES = 100_000
MANY_CLAIMS = 10_000
MANY_TASKS = 1_000_000
CLAIMS_A_CONNECTION = 1_000
KIB = 1024


@asynccontextmanager
async def nothing_else(_address: str) -> AsyncIterator[None]:
    yield


async def fill_queues(address: str, queues: int) -> None:
    """Spread the same number of tasks over few queues, or over many."""
    names = [f"/bench/text/{number % queues}" for number in range(2 * MANY_QUEUES if queues else 0)]
    async with AsyncClient(f"raftq://{address}") as client:
        await client.put_many([Insert(name) for name in names])


@asynccontextmanager
async def many_tasks(address: str) -> AsyncIterator[None]:
    filling = await asyncio.create_subprocess_exec(
        sys.executable, HERE / "fill.py", address, str(MANY_TASKS)
    )
    if await filling.wait():
        raise SystemExit("the node could not be filled")
    yield


@asynccontextmanager
async def many_claims(address: str) -> AsyncIterator[None]:
    """Have workers wait for tasks, each in a queue of its own."""
    clients = [AsyncClient(f"raftq://{address}") for _ in range(MANY_CLAIMS // CLAIMS_A_CONNECTION)]
    waiting = [
        asyncio.create_task(client.claim(f"/bench/idle/{number}", wait="1h"))
        for client in clients
        for number in range(CLAIMS_A_CONNECTION)
    ]
    await asyncio.wait(waiting, timeout=2)  # all have asked by then
    yield
    for claim in waiting:
        claim.cancel()
    for client in clients:
        await client.close()


@dataclass(frozen=True)
class Case:
    """A large case and a small one. The unit is what should stay constant: cycles/s or bytes/s."""

    name: str
    prepare: Callable[[str], AbstractAsyncContextManager[None]] = nothing_else
    nodes: tuple[int, int] = (1, 1)
    value_bytes: tuple[int, int] = (64, 64)
    queues: tuple[int, int] = (0, 0)


CASES = (
    Case("100,000 queues in use vs. ten", queues=(10, MANY_QUEUES)),
    Case("10,000 waiting claims", many_claims),
    Case("backlog of 1,000,000 tasks", many_tasks),
    Case("five nodes vs. three", nodes=(3, 5)),
    Case("bytes/s with values of 1 MiB vs. 64 KiB", value_bytes=(64 * KIB, 1024 * KIB)),
)


async def rate(cluster: LocalCluster, value_bytes: int, queues: int) -> float:
    """Return the cycles per second, times the bytes of a value."""
    in_flight = "64" if value_bytes < KIB else "8"
    client = await asyncio.create_subprocess_exec(
        sys.executable, HERE / "text_client.py", *cluster.addresses(), "--in-flight", in_flight,
        "--seconds", SECONDS, "--value-bytes", str(value_bytes), "--queues", str(queues), stdout=subprocess.PIPE,
    )  # fmt: skip
    printed, _ = await client.communicate()
    cycles: float = json.loads(printed)[0]["value"]
    return cycles * value_bytes


async def share(case: Case, rounds: int) -> float:
    """Return the rate of the large case divided by that of the small one."""
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "small", case.nodes[0]) as small,
        LocalCluster(Path(folder) / "large", case.nodes[1]) as large,
    ):
        clusters = tuple(zip((small, large), case.value_bytes, case.queues, strict=True))
        for cluster, _, queues in clusters:
            await fill_queues(cluster.addresses()[0], queues)
        async with case.prepare(large.addresses()[0]):
            turns = [[await rate(*each) for each in clusters] for _ in range(rounds)]
    return statistics.median(of_large / of_small for of_small, of_large in turns)


async def measure(cases: list[Case], rounds: int) -> list[dict[str, object]]:
    return [
        {"name": case.name, "value": 100 * await share(case, rounds), "unit": "%", "better": "higher"}
        for case in cases
    ]  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="", help="the cases whose names contain this")
    given = parser.parse_args()
    cases = [case for case in CASES if given.only in case.name]
    print(json.dumps(asyncio.run(measure(cases, given.rounds))))


if __name__ == "__main__":
    main()
