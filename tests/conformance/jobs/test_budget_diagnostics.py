"""``raftq why``, ``get`` and ``check`` explain a budget in the same way on each store, and from another shard."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
import pytest_asyncio
from tests.support.client.raftq_command import invoke
from tests.support.in_process.deployments import Cluster, over
from tests.support.in_process.node import ELSEWHERE, MEMORY, POSTGRES, http_server

from raftq import Insert

pytestmark = pytest.mark.real_time


@pytest_asyncio.fixture(params=[MEMORY, POSTGRES, ELSEWHERE])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with over("http", http_server, request.param)() as cluster:
        yield cluster


@pytest.mark.asyncio
async def test_commands_name_the_budget_and_its_debtor(cluster: Cluster) -> None:
    async def run(line: str) -> str:
        node = SimpleNamespace(connect=lambda *_, **_options: cluster.blocking_client())
        ran = await asyncio.to_thread(invoke, node, *shlex.split(line))
        return " ".join(ran.out.split())

    client = cluster.client()
    for name in ("/shop/tokens", "/shop/old"):
        await client.configure(name, shared=True, unit="tokens", rate="1000/h")
    await client.groups.configure("/shop/old", "acme", rate="9/m")
    await client.configure("/shop/llm", shared=True, budgets=["/shop/tokens"])
    await client.configure("/shop/ask", uses="/shop/llm")
    await client.put_many([Insert("/shop/ask", id="long", group="acme", cost={"tokens": 900})])
    await client.claim("/shop/ask")
    await client.put_many([Insert("/shop/ask", id="short", cost={"tokens": 1_200})])

    debtor = "because of the job long of the group acme"
    why = await run("why /shop/tokens -o table")
    assert why.startswith("budget /shop/tokens allows 1,000 tokens/h: ")
    assert (debtor in why, "used by /shop/llm" in why, "shared limit" in why) == (True, True, False)
    assert await run("why /shop -o id") == "/shop/ask /shop/llm /shop/old /shop/tokens"
    got = await run("get short -o table")
    assert "cost tokens=1200" in got
    assert "the budget /shop/tokens is overdrawn" in got
    assert "The budget /shop/old has plans, but no limit uses it" in await run("check")
    assert await run("jobs /shop/old --by-group -o id") == "acme"
