"""The commands and the function of "Offboard a tenant" in ``docs/tenants.md`` remove only that tenant."""

import asyncio
import re
import shlex
from collections.abc import AsyncIterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio
from tests.support.apps.two_tenants import (
    GUIDE,
    LEAVING,
    STAYING,
    check_offboarding,
    function_of_guide,
    onboard_both,
    refunds,
    traces_of,
    work_until,
)
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.client.raftq_command import Ran, invoke
from tests.support.in_process import http_node
from tests.support.in_process.deployments import Cluster, over
from tests.support.in_process.node import ELSEWHERE, MEMORY, POSTGRES, RAFT, http_server
from tests.support.in_process.services import ask

import raftq
from raftq.cli.error_messages import CONFLICT, OK

pytestmark = pytest.mark.real_time


@pytest_asyncio.fixture(params=[MEMORY, RAFT, POSTGRES, ELSEWHERE])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with over("http", http_server, request.param)() as cluster:
        yield cluster


def commands_of_guide() -> list[str]:
    section = GUIDE.read_text().partition("## Offboard a tenant")[2].partition("\n## ")[0]
    return re.findall(r"^    raftq ([^#\n]+)", section.replace("acme", LEAVING), re.MULTILINE)


@pytest.mark.asyncio
async def test_offboarding_by_guide_removes_only_that_tenant(cluster: Cluster) -> None:
    async def run(line: str) -> Ran:
        node = SimpleNamespace(connect=lambda *_, **_options: cluster.blocking_client())
        return await asyncio.to_thread(invoke, node, *shlex.split(line))

    client, neighbour = cluster.client(), await onboard_both(cluster)
    assert (await run(f"queues pause /shop --group {LEAVING}")).code == OK
    assert len((await traces_of(client, LEAVING))["pauses"]) == 6

    cancel, clear, rm, erase = commands_of_guide()
    assert (await run(f"{cancel} --yes")).code == OK
    assert (await run(clear)).code == OK
    assert (await run(f"{rm} --yes")).code == CONFLICT  # no worker has run the compensation yet
    await work_until(cluster, {LEAVING: "audit:failed sync:cancelled"})
    assert (await run(f"{rm} --yes --force")).code == OK  # for the dead-lettered workflow
    assert (await run(f"{erase} --yes")).code == OK

    assert refunds == [LEAVING]
    assert await traces_of(client, LEAVING) == {name: [] for name in neighbour}
    assert await traces_of(client, STAYING) == neighbour
    for listing in ("jobs", "workflows", "failures", "history", "schedules --path"):
        assert (await run(f"{listing} /shop --group {LEAVING}"))[:2] == (OK, "")


@pytest.mark.asyncio
async def test_offboard_function_of_guide_removes_only_that_tenant(cluster: Cluster) -> None:
    names: dict[str, Any] = {}
    exec(function_of_guide("py"), names)
    await check_offboarding(cluster, partial(names["offboard"], cluster.blocking_client(), "/shop"))


@pytest.mark.asyncio
@pytest.mark.parametrize(("grant", "path"), [("/shop/*", "/shop"), ("/shop/pull", "/shop/pull")])
async def test_narrow_token_clears_a_group_without_tasks(tmp_path, grant, path) -> None:
    tokens = Tokens(tmp_path, ada=[f"admin,read:{grant}"])
    async with http_node.serving(tokens=tokens.store) as node:
        url = "http://{}:{}".format(*node.server.address)
        credentials = raftq.Credentials(token=secret_of("ada"))
        ada = SimpleNamespace(
            connect=lambda *_, **_options: raftq.Client(url, credentials=credentials)
        )
        for words in ("/shop/pull --max-running 1", f"{path} --clear", f"{path} --clear"):
            ran = await asyncio.to_thread(invoke, ada, *f"queues set {words} --group a".split())
            assert ran.code == OK, ran.err
        assert (await ask(node.service, "groups", queue="/shop/pull")).groups == []
