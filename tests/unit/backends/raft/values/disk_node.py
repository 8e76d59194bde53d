"""Run and inspect a single node that keeps its values on a virtual disk."""

from pathlib import Path
from random import Random
from typing import Any

from tests.support.state_machine.task_table import configure
from tests.support.virtual.raft_node import RaftNode
from tests.support.virtual.raft_operations import drop, put

from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Tasks

VALUE_BYTES = 1_000
IDS = [f"t{number}" for number in range(20)]
FIFO = configure("/q", order="fifo")


def value_of(id_: str) -> bytes:
    return Random(id_).randbytes(VALUE_BYTES)


def running(node: RaftNode) -> Any:
    return node.backend._node


def files_of(node: RaftNode) -> list[Path]:
    return sorted(path for path in node.disk.paths() if path.suffix == ".val")


async def settle(node: RaftNode, ticks: int = 1) -> None:
    """Run the work of each second until it has finished."""
    workers = (running(node)._spiller, running(node)._compactor)
    for _ in range(ticks):
        running(node)._run_periodic_checks()
        await node.until(lambda: all(worker._task is None for worker in workers))


async def fill(node: RaftNode) -> None:
    await node.do(FIFO, *[put(id_, value=value_of(id_)) for id_ in IDS])
    await settle(node)


async def snapshot(node: RaftNode) -> None:
    await node.do(op.Tick())
    running(node)._compactor.request_snapshot()
    await settle(node, 2)


async def values_of(node: RaftNode) -> dict[str, bytes]:
    result = await node.backend.read(Tasks("/q", "", (), 100, omit_values=False))
    return {row.id: row.data for row in result.value}


async def delete(node: RaftNode, ids: list[str]) -> None:
    await node.do(*[drop(id_, 0) for id_ in ids])
