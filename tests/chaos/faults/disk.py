"""Faults of disks: full, slow, hanging, and all lost."""

import asyncio
from random import Random
from typing import Final

from tests.chaos.disks import FREE_BYTES_MIN
from tests.chaos.faults.scene import Scene, hold_s

# More than a segment of the log (16 MiB), in values of nearly the largest size: the log must go on in a new segment.
_BULK_VALUES: Final = 20
_BULK_BYTES: Final = 900_000
_HANGS_S: Final = 12.0  # so long without an acknowledgement is a breach if this is the only fault
_SLOW_SYNCS: Final = 10
_FREE_S: Final = 0.06  # between two of them: long enough for the node to notice
_SLOW_SYNC_S: Final = 0.7  # two of them, which an election needs, exceed the election timeout
_SLOW_FAILOVER_S: Final = (
    20.0  # longer than ``rounds.SLOW_AWAY_S``, so that a failed failover shows
)


async def disk_full(scene: Scene, chance: Random) -> None:
    """A node's disk fills up, wholly or until it takes no more inserts; later there is room again.

    Sometimes so much is inserted meanwhile that the node's log does not fit where it is. A node may end of it, with a
    sentence; then it is started again once there is room.
    """
    async with scene.victim(chance) as node:
        node.is_full = True
        ids: list[str] = []
        try:
            left = chance.choice((0, 0, 4 << 20, FREE_BYTES_MIN // 2))
            await asyncio.to_thread(node.disk.fill, left)
            scene.note(f"{left} bytes are free")
            if chance.random() < 0.5:
                ids = await _insert_much(scene)
            await scene.hold(hold_s(chance))
        finally:
            await asyncio.to_thread(node.disk.drain)
        await scene.bring_back(node)
        await _delete(scene, ids)
        node.is_full = False


async def disk_hangs(scene: Scene, chance: Random) -> None:
    """No sync of a node's disk ends for a while. Its heartbeats go on."""
    async with scene.victim(chance) as node:
        node.hangs.touch()
        try:
            await scene.hold(_HANGS_S)
        finally:
            node.hangs.unlink()


async def disk_slow(scene: Scene, chance: Random) -> None:
    """Syncs of a node's disk take up to a second for a while, so that it is just not taken for hanging."""
    async with scene.victim(chance) as node:
        for _ in range(_SLOW_SYNCS):
            node.hangs.touch()
            try:
                await scene.hold(chance.uniform(0.1, 1.0))
            finally:
                node.hangs.unlink()
            await scene.hold(_FREE_S)


async def all_disks_slow(scene: Scene, chance: Random) -> None:
    """Every sync on every node is slow, and the leader is killed meanwhile."""
    async with scene.everybody() as nodes:
        for node in nodes:
            node.hangs.write_text(str(_SLOW_SYNC_S))
        try:
            await scene.hold(hold_s(chance))
            leader = await scene.cluster.leader()
            killed = [node for node in nodes if node.id == leader]
            for node in killed:
                scene.note(f"kills {node.id} (leader)")
                scene.cluster.kill(node.id)
            await scene.hold(_SLOW_FAILOVER_S)
        finally:
            for node in nodes:
                node.hangs.unlink()
        for node in killed:
            await scene.bring_back(node)


async def restore(scene: Scene, _chance: Random) -> None:
    """All disks are lost at the end of the round, and a backup is restored: ``tests/chaos/disaster.py``."""
    scene.ends_in_disaster = True


async def _insert_much(scene: Scene) -> list[str]:
    """Insert large values while they are taken; give their ids."""
    ids: list[str] = []
    for _ in range(_BULK_VALUES):
        part = {"queue": "/bulk", "value": "." * _BULK_BYTES}
        told = await scene.cluster.order("POST", "/v1/modify", {"inserts": [part]})
        if told is None or scene.is_over.is_set():
            break
        ids += [row["id"] for row in told["inserted"]]
    scene.note(f"inserted {len(ids)} large values")
    return ids


async def _delete(scene: Scene, ids: list[str]) -> None:
    """Delete what was inserted; some may stay where a deletion was done and not heard of."""
    for id_ in ids:
        document = {"deletes": [{"id": id_, "version": 0}]}
        await scene.cluster.order("POST", "/v1/modify", document)
