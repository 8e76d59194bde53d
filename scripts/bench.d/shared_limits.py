"""Measure whether a shared limit holds, the rate that it achieves, and the cost of a claim under it.

usage: shared_limits.py [--scale FRACTION]

On three nodes, two workers run the five functions of ``limited_app.py``. A mock API counts the calls above 20 a second
or 5 at once, and for each seller above 5 a second or 2 at once. The rate is compared with that of one function with the
same limits. While the leader is killed, calls can arrive late and together, so that run counts the claims in log time.

The targets: no violation, 0.95 of the single function's rate, and 1.5 times the CPU time with 20,000 groups as with 50.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import limited_app
from core_apply import BATCH, Log, modify

import raftq
from local_cluster import LocalCluster
from raftq_cluster.core import operations as op

CALLS: Final = 2_000
SELLERS: Final = 6
CALL_S: Final = 0.15
ALL: Final = ""  # stands for all sellers together


class Call(NamedTuple):
    seller: str
    arrived_ms: float
    claimed_ms: float


class Partner:
    """The mock API."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.too_concurrent = 0
        self._running = Counter[str]()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seller, claimed_ms = (await reader.readline()).decode().split()
        self.calls.append(Call(seller, time.monotonic() * 1_000, int(claimed_ms)))
        self._running.update([ALL, seller])
        self.too_concurrent += self._running[ALL] > 5 or self._running[seller] > 2
        await asyncio.sleep(CALL_S)
        self._running.subtract([ALL, seller])
        writer.close()

    async def wait_for(self, calls: int) -> None:
        while len(self.calls) < calls:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.1)

    def violations(self, clock: str) -> int:
        """Return how many calls were above a limit, by one of the two times of a call."""
        found = self.too_concurrent
        for seller in {ALL, *[call.seller for call in self.calls]}:
            times = sorted(
                getattr(call, clock) for call in self.calls if seller in (ALL, call.seller)
            )
            later = times[20 if seller == ALL else 5 :]
            found += sum(last - first < 1_000 for first, last in zip(times, later, strict=False))
        return found

    def rate(self) -> float:
        return (
            (len(self.calls) - 1) * 1_000 / (self.calls[-1].arrived_ms - self.calls[0].arrived_ms)
        )


async def run(cluster: LocalCluster, functions: list[Any], calls: int, *, kills: bool) -> Partner:
    """Enqueue the calls, and let two workers make them."""
    partner = Partner()
    server = await asyncio.start_server(partner.serve, "127.0.0.1", 0)
    sellers = [f"s{number // 5 % SELLERS}" for number in range(calls)]
    inserts = [
        raftq.Insert(
            functions[number % len(functions)].queue, {"seller": seller}, group=seller, kind="job"
        )
        for number, seller in enumerate(sellers)
    ]
    async with raftq.AsyncClient(cluster.text_url()) as client:
        await client.put_many(inserts)
    port = server.sockets[0].getsockname()[1]
    env = os.environ | {"RAFTQ_URL": cluster.text_url(), "PARTNER_PORT": str(port)}
    command = [sys.executable, "-m", "raftq", "work", "limited_app", "--concurrency", "16"]
    workers = [
        await asyncio.create_subprocess_exec(
            *command, cwd=Path(__file__).parent, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        for _ in range(2)
    ]  # fmt: skip
    try:
        async with asyncio.timeout(60 + calls / 5):
            if kills:
                await partner.wait_for(calls // 2)
                await asyncio.to_thread(lambda: cluster.kill(cluster.leader()))
            await partner.wait_for(calls)
    finally:
        for worker in workers:
            worker.terminate()
            await worker.wait()
        server.close()
    return partner


def claim_cpu_s(groups: int) -> float:
    """Return the least CPU time of a round of claims from five queues that share a limit."""
    log, ids = Log(), count()
    names = tuple(f"/market/{name}" for name in limited_app.NAMES)
    bounds = op.Settings(shared=True, max_running=1_000, max_running_per_group=100)
    log.apply([op.Configure(None, "", "/market/partner", bounds)])
    log.apply([op.Configure(None, "", name, op.Settings(uses="/market/partner")) for name in names])

    def insert(number: int) -> None:
        numbers = [next(ids) for _ in range(number)]
        inserts = [op.Insert(names[n % 5], str(n), group=f"g{n // 5 % groups}") for n in numbers]
        log.apply([modify(inserts=tuple(inserts))])

    insert(5 * groups + 1_000)
    times = []
    for _ in range(100):
        insert(BATCH)
        began_s = time.process_time()
        claimed: Any = log.apply([op.Claim(None, "bench", names, 30_000, 1, False)] * BATCH)
        times.append(time.process_time() - began_s)
        deletes = [op.Delete(outcome.tasks[0].id, outcome.tasks[0].version) for outcome in claimed]
        log.apply([modify(deletes=tuple(deletes))])
    return min(times)


def figure(name: str, value: float, unit: str, better: str, note: str) -> dict[str, object]:
    return {"name": name, "value": round(value, 2), "unit": unit, "better": better, "note": note}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    calls = round(CALLS * parser.parse_args().scale)
    five = limited_app.functions
    with tempfile.TemporaryDirectory() as folder, LocalCluster(Path(folder) / "data") as cluster:
        shared = asyncio.run(run(cluster, five, calls, kills=False))
        single = asyncio.run(run(cluster, [limited_app.gateway], calls // 4, kills=False))
        failover = asyncio.run(run(cluster, five, calls // 4, kills=True))
    few_s, many_s = claim_cpu_s(50), claim_cpu_s(20_000)
    rates = f"{shared.rate():.1f} and {single.rate():.1f} calls/s"
    costs = f"{many_s / BATCH * 1e6:.0f} and {few_s / BATCH * 1e6:.0f} µs"
    figures = [
        figure("violations", shared.violations("arrived_ms"), "calls", "lower", f"of {calls}"),
        figure("violations, failover", failover.violations("claimed_ms"), "claims", "lower", f"of {calls // 4}"),
        figure("rate, shared ÷ one function", shared.rate() / single.rate(), "x", "higher", rates),
        figure("claim, 20,000 groups ÷ 50", many_s / few_s, "x", "lower", costs),
    ]  # fmt: skip
    print(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
