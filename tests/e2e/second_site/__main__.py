"""Lose the first site under load, fail over, let the site return, and fail back. Check and measure each step.

The failover may lose only inserts of the last moments, and these must be in the export of a fenced node. The returning
site must never serve. Failing back must lose nothing, and complete no task twice.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final, NamedTuple

import raftq
from tests.chaos.networks.namespaces import Namespaces, why_unavailable
from tests.e2e.second_site.load import Load, stored_ids
from tests.e2e.second_site.sites import FAR, FIRST_SITE, HOSTS, Sites
from tests.support.processes.node import NodeFailedError, NodeProcess, run_raftq

STEADY_S: Final = 5.0  # how long the load runs between two steps
MAX_LOSS_S: Final = (
    2.0  # an insert that was acknowledged earlier than this before the failure must survive
)


class Result(NamedTuple):
    acknowledged: int
    lost_inserts: int
    repeated_tasks: int
    downtime_s: float
    failback_pause_s: float


async def fence_first_site(sites: Sites) -> None:
    """Restore the first site's power. Each of its nodes must stop before it opens its ports."""
    await sites.restore_network()
    starts = await asyncio.gather(*map(sites.start, FIRST_SITE), return_exceptions=True)
    for host, start in zip(FIRST_SITE, starts, strict=True):
        assert isinstance(start, NodeFailedError), f"{host} serves again"
        assert "was replaced by a forced recovery" in str(start), start


async def tasks_of_first_site(sites: Sites) -> set[str]:
    """Return the ids of the tasks in the exports of the fenced nodes."""
    ids: set[str] = set()
    for host in FIRST_SITE:
        file = await sites.export_offline(host)
        with NodeProcess(sites.folder / "separate", "--backend", "memory") as node:
            arguments = ("--url", node.http_url, "import", file.name, "--paused")
            (await asyncio.to_thread(run_raftq, *arguments, cwd=sites.folder)).check_returncode()
            async with raftq.AsyncClient(node.text_url) as client:
                ids |= await stored_ids(client)
    return ids


async def roles(client: raftq.AsyncClient) -> dict[str, bool]:
    """Return whether each member is a voter."""
    return {member.id: member.is_voter for member in (await client.cluster.status()).members}


async def fail_back(sites: Sites, load: Load, first: raftq.AsyncClient) -> None:
    sites.empty(*FIRST_SITE)
    await sites.start(*FIRST_SITE)
    async with asyncio.timeout(60):
        while await roles(load.client) != dict.fromkeys(HOSTS, True):
            await asyncio.sleep(0.2)
    load.client = first
    await load.more(1.0)
    async with sites.client(*FIRST_SITE, timeout_s=30.0) as operator:
        await operator.cluster.remove_member(FAR)
    sites.empty(FAR)
    await sites.start(FAR)
    await load.more(STEADY_S)
    assert await roles(first) == {**dict.fromkeys(FIRST_SITE, True), FAR: False}


async def run_round(sites: Sites, rate: float, number: int) -> Result:
    async with sites.client(*FIRST_SITE) as first, sites.client(FAR) as second:
        load = Load(first, rate, f"r{number}-")
        await load.more(STEADY_S)
        failed_s = time.monotonic()
        await sites.lose_first_site()
        load.client = second
        await sites.fail_over()
        await load.more(STEADY_S)
        await fence_first_site(sites)
        rescued = await tasks_of_first_site(sites)
        await load.more(15.0)  # until the leases of the first site's workers have ended
        failback_s = time.monotonic()
        repetitions = load.repetitions
        await fail_back(sites, load, first)
        ended_s = time.monotonic()
        await load.stop()
        stored = await stored_ids(second)

    lost = load.inserted.keys() - stored - load.maybe_completed
    for id_ in lost:
        assert abs(load.inserted[id_] - failed_s) < MAX_LOSS_S, f"{id_} is lost"
    assert lost <= rescued, f"the fenced nodes lack {lost - rescued}"
    assert load.repetitions == repetitions, "failing back has repeated tasks"
    return Result(
        acknowledged=len(load.inserted),
        lost_inserts=len(lost),
        repeated_tasks=repetitions,
        downtime_s=load.longest_pause_s(failed_s - 1.0, failback_s),
        failback_pause_s=load.longest_pause_s(failback_s, ended_s),
    )


async def run_rounds(sites: Sites, rounds: int, rate: float) -> None:
    await sites.add_distance()
    await sites.start(*HOSTS)
    for number in range(1, rounds + 1):
        result = await run_round(sites, rate, number)
        sys.stdout.write(
            f"round {number}: the failover lost {result.lost_inserts} of {result.acknowledged}"
            f" acknowledged inserts, ran {result.repeated_tasks} completed tasks again, and took"
            f" {result.downtime_s:.1f} s; failing back paused writes for {result.failback_pause_s:.1f} s\n"
        )
        sys.stdout.flush()


async def run(rounds: int, rate: float) -> None:
    if why_not := await why_unavailable():
        sys.exit(f"This suite needs network namespaces: {why_not}.")
    async with AsyncExitStack() as stack:
        network = Namespaces(HOSTS)
        stack.push_async_callback(network.close)
        await network.open()
        network.enter()
        sites = Sites(Path(stack.enter_context(tempfile.TemporaryDirectory())), network)
        stack.callback(sites.close)
        try:
            await run_rounds(sites, rounds, rate)
        except BaseException:
            for host, node in sites.nodes.items():
                sys.stderr.write(f"--- {host}\n{node.logs()[-3_000:]}")
            raise


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/e2e second-site", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--rate", type=float, default=100, help="inserts per second into each queue"
    )
    options = parser.parse_args()
    asyncio.run(run(options.rounds, options.rate))


if __name__ == "__main__":
    main()
