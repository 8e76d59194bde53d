"""A reply to an earlier process of a node is not taken for the reply to a new request."""

import asyncio
from typing import Any

import pytest
from tests.support.virtual.engine_group import EngineGroup

from raftq_cluster.backends.raft.engine.rpc import PeerRpc
from raftq_cluster.backends.raft.messages import (
    ReadIndexInTerm,
    ReadIndexReply,
    RpcReply,
    RpcRequest,
)

pytestmark = pytest.mark.asyncio


async def restart_n2(group: EngineGroup) -> None:
    group.link("n2", "n1").is_held = False
    group.add("n2", await group.kill("n2"))
    await group.until(lambda: group["n2"].engine.is_serving)


async def number_of_held(group: EngineGroup, kind: Any) -> int:
    """Hold back what n2 sends to n1, and return the number of its request of this kind."""
    group.hold("n2", "n1")
    await group.settle()
    (request,) = [message for message in group.waiting("n2", "n1") if type(message) is kind]
    number: int = request.number  # type: ignore[union-attr]
    return number


async def test_read_ignores_reply_to_earlier_process() -> None:
    async with EngineGroup(3) as group:
        earlier: list[int] = []
        for _ in range(4):
            await restart_n2(group)
            read = group["n2"].engine.confirm()
            number = await number_of_held(group, ReadIndexInTerm)
            for late in earlier:
                group.inject("n1", "n2", ReadIndexReply(late, 0))
            await group.settle()
            assert not read.done()
            group.inject("n1", "n2", ReadIndexReply(number, 0))
            await group.settle()
            assert read.done()
            earlier.append(number)


async def test_rpc_ignores_reply_to_earlier_process() -> None:
    async with EngineGroup(3) as group:
        numbers: list[int] = []
        for _ in range(2):
            await restart_n2(group)
            rpc = PeerRpc(group["n2"].engine)
            call = asyncio.create_task(rpc.ask("n1", "name", b"", timeout_s=1e6))
            numbers.append(await number_of_held(group, RpcRequest))
            for process, number in enumerate(numbers):
                group.inject("n1", "n2", RpcReply(number, "", b"%d" % process))
            assert await call == b"%d" % (len(numbers) - 1)
