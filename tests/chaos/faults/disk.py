"""Faults of disks: full, slow, hanging, and all lost."""

import asyncio
from random import Random
from typing import Final

from tests.chaos.disks import MIN_FREE_BYTES
from tests.chaos.faults.context import FaultContext, hold_s

# More than a segment of the log (16 MiB), in values of nearly the largest size: the log must go on in a new segment.
_BULK_VALUES: Final = 20
_BULK_BYTES: Final = 900_000
_HANGS_S: Final = 12.0  # longer than the outage that ``--alone`` tolerates
_SLOW_SYNCS: Final = 10
_FREE_S: Final = 0.06  # between two of them: long enough for the node to notice
_SLOW_SYNC_S: Final = 0.7  # two of them, which an election needs, exceed the election timeout
# Longer than ``rounds.SLOW_AWAY_S``, so that a failed failover shows.
_SLOW_FAILOVER_S: Final = 20.0


async def disk_full(context: FaultContext, chance: Random) -> None:
    """A node's disk fills up, wholly or until it takes no more inserts; later there is room again.

    Sometimes so much is inserted meanwhile that the node's log does not fit where it is. A node may end of it, with a
    sentence; then it is started again once there is room.
    """
    async with context.victim(chance) as node:
        node.is_full = True
        ids: list[str] = []
        try:
            left = chance.choice((0, 0, 4 << 20, MIN_FREE_BYTES // 2))
            await asyncio.to_thread(node.disk.fill, left)
            context.note(f"{left} bytes are free")
            if chance.random() < 0.5:
                ids = await _insert_much(context)
            await context.hold(hold_s(chance))
        finally:
            await asyncio.to_thread(node.disk.drain)
        await context.bring_back(node)
        await _delete(context, ids)
        node.is_full = False


async def disk_hangs(context: FaultContext, chance: Random) -> None:
    """No sync of a node's disk ends for a while. Its heartbeats go on."""
    async with context.victim(chance) as node:
        node.hangs.touch()
        try:
            await context.hold(_HANGS_S)
        finally:
            node.hangs.unlink()


async def disk_slow(context: FaultContext, chance: Random) -> None:
    """Syncs of a node's disk take up to a second for a while, so that it is just not taken for hanging."""
    async with context.victim(chance) as node:
        for _ in range(_SLOW_SYNCS):
            node.hangs.touch()
            try:
                await context.hold(chance.uniform(0.1, 1.0))
            finally:
                node.hangs.unlink()
            await context.hold(_FREE_S)


async def all_disks_slow(context: FaultContext, chance: Random) -> None:
    """Every sync on every node is slow, and the leader is killed meanwhile."""
    async with context.everybody() as nodes:
        for node in nodes:
            node.hangs.write_text(str(_SLOW_SYNC_S))
        try:
            await context.hold(hold_s(chance))
            leader = await context.cluster.leader()
            killed = [node for node in nodes if node.id == leader]
            for node in killed:
                context.note(f"kills {node.id} (leader)")
                context.cluster.kill(node.id)
            await context.hold(_SLOW_FAILOVER_S)
        finally:
            for node in nodes:
                node.hangs.unlink()
        for node in killed:
            await context.bring_back(node)


async def backlog(context: FaultContext, chance: Random) -> None:
    """A backlog fills disks of different sizes at the end of the round: ``tests/chaos/backlog.py``."""
    context.backlog = chance


async def restore(context: FaultContext, _chance: Random) -> None:
    """All disks are lost at the end of the round, and a backup is restored: ``tests/chaos/disaster.py``."""
    context.ends_in_disaster = True


async def _insert_much(context: FaultContext) -> list[str]:
    """Insert large values while they are taken; give their ids."""
    ids: list[str] = []
    for _ in range(_BULK_VALUES):
        part = {"queue": "/bulk", "value": "." * _BULK_BYTES}
        told = await context.cluster.order("POST", "/v1/modify", {"inserts": [part]})
        if told is None or context.is_over.is_set():
            break
        ids += [row["id"] for row in told["inserted"]]
    context.note(f"inserted {len(ids)} large values")
    return ids


async def _delete(context: FaultContext, ids: list[str]) -> None:
    """Delete what was inserted; some may stay where a deletion was done and not heard of."""
    for id_ in ids:
        document = {"deletes": [{"id": id_, "version": 0}]}
        await context.cluster.order("POST", "/v1/modify", document)
