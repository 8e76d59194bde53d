"""Faults of processes: killed, stopped, started again."""

import asyncio
import time
from random import Random
from typing import Final

from tests.chaos.faults.context import FaultContext, NoTargetError
from tests.chaos.options import OUTAGE_S

_AWAY_S: Final = (0.1, 3.0)
# Longer than an election (1 s) and than most leases (1 s), sometimes than the longest.
_SILENT_S: Final = (2.0, 5.5)


async def kill(context: FaultContext, chance: Random) -> None:
    """SIGKILL; the node comes back soon."""
    async with context.victim(chance) as node:
        context.cluster.kill(node.id)
        await context.hold(chance.uniform(*_AWAY_S))
        await context.bring_back(node)


async def pause(context: FaultContext, chance: Random) -> None:
    """SIGSTOP: its connections live, and nothing comes."""
    async with context.victim(chance) as node:
        context.cluster.pause(node.id)
        try:
            # The end of the round must not shorten what is only one when it is long.
            await asyncio.sleep(chance.uniform(*_SILENT_S))
        finally:
            context.cluster.resume(node.id)


async def restart_all(context: FaultContext, chance: Random) -> None:
    """All at once, killed or asked to stop; sometimes away for longer than most leases."""
    async with context.everybody() as nodes:
        if chance.random() < 0.6:
            context.cluster.kill(*(node.id for node in nodes))
        else:
            await asyncio.gather(*(context.cluster.stop(node.id) for node in nodes))
        await context.hold(chance.choice((0.0, 0.0, 5.0)))
        await asyncio.gather(*(context.bring_back(node) for node in nodes))


async def outage(context: FaultContext, chance: Random) -> None:
    """A majority or all are killed, and stay away for longer than the default timeouts and leases."""
    async with context.everybody() as nodes:
        victims = chance.sample(nodes, chance.choice((len(nodes) // 2 + 1, len(nodes))))
        context.cluster.kill(*(node.id for node in victims))
        await asyncio.sleep(OUTAGE_S)  # even beyond the end of the round
        await asyncio.gather(*(context.bring_back(node) for node in victims))


async def rolling_restart(context: FaultContext, chance: Random) -> None:
    """One after the other, as an upgrade does it; the leader last or anywhere."""
    async with context.everybody() as nodes:
        chance.shuffle(nodes)
        for node in nodes:
            if node.is_meant:
                await context.cluster.stop(node.id)
                await context.bring_back(node)


async def kill_minority(context: FaultContext, chance: Random) -> None:
    """As many as may be lost, at one moment."""
    async with context.everybody() as nodes:
        few = (len(context.cluster.nodes) - 1) // 2
        if len(nodes) <= few:
            raise NoTargetError("too many nodes are down or affected by other faults")
        victims = chance.sample(nodes, few)
        context.note(f"killing {', '.join(node.id for node in victims)}")
        context.cluster.kill(*(node.id for node in victims))
        began_s = time.monotonic()
        await context.hold(chance.uniform(*_AWAY_S))
        await asyncio.gather(*(context.bring_back(node) for node in victims))
        context.note(f"restarted after {time.monotonic() - began_s:.1f} s")
