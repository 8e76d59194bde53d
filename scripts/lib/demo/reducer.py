"""A reducer process: takes several partial results, puts their sum in their place.

usage: python -m demo.reducer NAME URL

Deleting the parts and inserting the sum is one ``modify``. If this process dies on the way, or is so slow
that its lease expires, nothing has happened and another reducer takes the same parts.
"""

import asyncio
import random
import signal
import sys
from typing import Final

from demo.counting import Partial, merge
from demo.queues import LEASE_MS, PARTIALS
from raftq import AsyncClient, DependencyError, Insert, Task

FAN_IN: Final = 16  # parts in one merge: 600 files take about 40 merges
# The range of the time to wait for more parts. The time is random, because if two reducers hold one part each, one
# must give up first and leave its part to the other.
WAIT_S: Final = (0.2, 0.6)


async def collect(client: AsyncClient) -> list[Task]:
    """Claim partial results until there are enough, or no more come."""
    clock = asyncio.get_running_loop().time
    end_s = clock() + random.uniform(*WAIT_S)
    held: list[Task] = []
    while len(held) < FAN_IN and (left_s := end_s - clock()) > 0:
        held += await client.claim(
            PARTIALS,
            limit=FAN_IN - len(held),
            lease=LEASE_MS / 1_000,
            wait=int(left_s * 1000) / 1_000,
        )
    return held


async def reduce(client: AsyncClient, held: list[Task]) -> None:
    """Put the sum of the claimed partial results in their place."""
    total = merge(task.value_as(Partial) for task in held)
    await client.modify(
        inserts=[Insert(PARTIALS, total)],
        deletes=[task.delete() for task in held],
    )


async def give_back(client: AsyncClient, task: Task) -> None:
    """Release a part that has nothing to merge with, and let other reducers claim it first."""
    await client.modify(changes=[task.change(delay=0)])
    await asyncio.sleep(WAIT_S[0])


async def work(client: AsyncClient, stopping: asyncio.Event) -> None:
    """Merge until told to stop."""
    while not stopping.is_set():
        held = await collect(client)
        try:
            if len(held) > 1:
                await reduce(client, held)
            elif held:
                await give_back(client, held[0])
        except DependencyError:
            pass  # a lease expired and another reducer has the part: nothing was done, nothing is lost


async def main(name: str, url: str) -> None:
    """Work until SIGTERM."""
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with AsyncClient(url, claimant=name) as client:
        await work(client, stopping)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
