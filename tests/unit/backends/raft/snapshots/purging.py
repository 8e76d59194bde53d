"""Purge the deleted data of a node with a virtual disk."""

import asyncio

from tests.support.virtual.raft_node import RaftNode
from tests.unit.backends.raft.values.disk_node import (
    running,
)


async def run(node: RaftNode, purge: "asyncio.Future[None]", turns: int = 500) -> None:
    """Let the loop run until the purge has ended, with the work of a second in every fifth turn."""
    for turn in range(turns):
        if purge.done():
            return
        if turn % 5 == 0:
            running(node)._run_periodic_checks()
        await asyncio.sleep(0)


async def purged(node: RaftNode) -> None:
    await run(node, purge := asyncio.ensure_future(node.backend.purge()))
    purge.result()
