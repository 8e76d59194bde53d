"""Count the calls that a mock LLM provider refuses under a budget, and the share of its tokens that is used.

usage: budgets.py [--scale FRACTION]

The first figures come from 20 minutes on a manual clock, with ten seeds. The provider allows 30,000 tokens a minute,
and the largest call reserves 12,800. Then a worker calls it for 90 s on three nodes, whose leader is killed halfway.

The targets, for a provider with a token bucket: no refusal, and 95 % of the allowance on the manual clock.
"""

import argparse
import asyncio
import json
import random
import sys
import time
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.support.apps.llm_provider import (
    MAX_OUTPUT,
    Bucket,
    Provider,
    Reservation,
    SlidingWindow,
    simulate,
)

import raftq
from raftq.testing import LocalCluster

MINUTES: Final = 20
SEEDS: Final = 10
REAL_S: Final = 90
# The name of each simulation, how the provider counts, and the rate of the budget.
SIMULATIONS: Final = (
    ("no budget", Bucket, None),
    ("budget", Bucket, "30000/m"),
    ("sliding window, 30000/m", SlidingWindow, "30000/m"),
    ("sliding window, 280/s", SlidingWindow, "280/s"),
)


async def run_with_failover(cluster: LocalCluster, seconds: float) -> list[dict[str, object]]:
    provider, rng = Provider(tokens=120_000, requests=480), random.Random(1)
    app = raftq.App("/support", cluster.url)
    tokens = app.budget("tokens", unit="tokens", rate="120000/m")
    llm = app.limit("llm", rate="480/m", budgets=[tokens])

    @app.job(uses=llm, cost=lambda prompt, _output: {"tokens": prompt + MAX_OUTPUT})
    async def ask(prompt: int, output: int) -> None:
        answer = provider.begin(prompt, time.monotonic() * 1_000)
        if not isinstance(answer, Reservation):
            raise raftq.Snooze(answer, scope="limit")
        await asyncio.sleep(1 + output / 200)
        provider.end(answer, output)
        raftq.current_job().charge(tokens=prompt + output)

    for number in range(300):
        prompt = rng.randint(5_000, 12_000) if number % 3 == 0 else rng.randint(100, 500)
        await ask.options(group=f"tenant-{number % 9}").aenqueue(
            prompt, rng.randint(100, MAX_OUTPUT)
        )
    worker = app.worker(concurrency=50)
    serving = asyncio.create_task(worker.serve())
    await asyncio.sleep(seconds / 2)
    calls_before = provider.calls
    await asyncio.gather(asyncio.to_thread(cluster.kill), asyncio.sleep(seconds / 2))
    worker.stop_now()
    await serving
    if provider.calls == calls_before:
        sys.exit("no call was made after the failover")
    return figures_of("three nodes, failover", [provider], seconds / 60)


def figures_of(name: str, providers: list[Provider], minutes: float) -> list[dict[str, object]]:
    refusals = sum(provider.refusals for provider in providers)
    calls = sum(provider.calls for provider in providers)
    shares = [round(100 * provider.share_used(minutes), 1) for provider in providers]
    return [
        {"name": f"{name}: refused", "value": refusals, "unit": "calls", "better": "lower", "note": f"of {calls}"},
        {"name": f"{name}: tokens used", "value": min(shares), "unit": "%", "better": "higher",
         "note": f"the lowest run; the highest has {max(shares)}"},
    ]  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    figures = []
    for name, kind, rate in SIMULATIONS:
        providers = [Provider(kind=kind) for _ in range(max(1, round(SEEDS * scale)))]
        for seed, provider in enumerate(providers):
            simulate(provider, rate, seed=seed, minutes=MINUTES)
        figures += figures_of(name, providers, MINUTES)
    with LocalCluster() as cluster:
        figures += asyncio.run(run_with_failover(cluster, max(20, REAL_S * scale)))
    print(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
