"""The commands of "Offboard a tenant" in ``docs/tenants.md`` remove one tenant, and leave its neighbour alone."""

import asyncio
import re
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.client.raftq_command import Ran, invoke
from tests.support.client.workers import WAIT_TIMEOUT_S, serving
from tests.support.in_process import http_node
from tests.support.in_process.deployments import Cluster, over
from tests.support.in_process.node import ELSEWHERE, MEMORY, POSTGRES, RAFT, http_server
from tests.support.in_process.services import ask

import raftq
from raftq.cli.error_messages import CONFLICT, OK

GUIDE = Path(__file__).parents[3] / "docs" / "tenants.md"
LEAVING, STAYING = "shop-4", "shop-42"

app = raftq.App("/shop")
refunds: list[str] = []


@app.job(keep="1h")
async def pull(shop: str) -> str:
    return shop


@app.job
async def push(shop: str) -> None: ...


@app.job
async def report(shop: str) -> None: ...


@app.job(attempts=1, keep="1h")
async def check(shop: str) -> None:
    raise OSError(f"{shop} is down")


async def charge(shop: str) -> str:
    return shop


async def refund(shop: str) -> None:
    refunds.append(shop)


@app.workflow
async def sync(flow: raftq.AsyncFlow, shop: str) -> None:
    await flow.options(undo=refund).step(charge, shop)
    await flow.map(push, [shop, shop])


@app.workflow
async def audit(flow: raftq.AsyncFlow, shop: str) -> None:
    await flow.map(check, [shop])


@pytest_asyncio.fixture(params=[MEMORY, RAFT, POSTGRES, ELSEWHERE])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    refunds.clear()
    async with over("http", http_server, request.param)() as cluster:
        app.client = cluster.blocking_client()
        yield cluster


def commands_of_guide() -> list[str]:
    section = GUIDE.read_text().partition("## Offboard a tenant")[2].partition("\n## ")[0]
    return re.findall(r"^    raftq ([^#\n]+)", section.replace("acme", LEAVING), re.MULTILINE)


def onboard(shop: str) -> None:
    app.client.pause_group(push.queue, shop)
    for function in (pull, report):
        app.client.configure_group(function.queue, shop, max_running=5)
    report.options(key=shop, group=shop).schedule(raftq.Schedule("0 3 * * *"), shop=shop)
    pull.options(group=shop).enqueue(shop)
    check.options(group=shop).enqueue(shop)
    pull.options(group=shop, delay="1d").enqueue(shop)
    sync.options(group=shop).enqueue(shop)
    audit.options(group=shop).enqueue(shop)


async def work_until(cluster: Cluster, states: dict[str, str]) -> None:
    """Run a worker until the jobs of each shop are these, each as FUNCTION:STATE."""
    client = cluster.client()
    async with serving(app.worker(client=cluster.client())), asyncio.timeout(WAIT_TIMEOUT_S):
        for shop, wanted in states.items():
            found = ""
            while found != wanted:
                jobs = (await client.jobs("/shop", group=shop)).tasks
                found = " ".join(sorted(f"{job.queue.split('/')[2]}:{job.state}" for job in jobs))


async def traces_of(client: raftq.AsyncClient, shop: str) -> dict[str, list[Any]]:
    """Return what unfiltered listings show of a shop."""
    tasks = [task for queue in await client.queues() for task in await client.tasks(queue.name)]
    tasks = sorted((it for it in tasks if it.group == shop), key=lambda it: it.id)
    queues = [function.queue for function in (pull, push, report, check, sync, audit)]
    groups = [it for queue in queues for it in await client.groups(queue) if it.name == shop]
    return {
        "tasks": tasks,
        "schedules": [it for it in tasks if it.queue == "/shop/raftq-schedules"],
        "records": [it for it in (await client.search_history()).records if it.group == shop],
        "workflows": [it for it in await client.workflows() if it.group == shop],
        "failures": await client.failures(group=shop),
        "plans": [it for it in groups if it.max_running],
        "pauses": [it for it in groups if it.code == "paused"],
    }


@pytest.mark.asyncio
async def test_offboarding_by_guide_removes_only_that_tenant(cluster: Cluster) -> None:
    async def run(line: str) -> Ran:
        node = SimpleNamespace(connect=lambda *_, **_options: cluster.blocking_client())
        return await asyncio.to_thread(invoke, node, *shlex.split(line))

    client = cluster.client()
    for shop in (LEAVING, STAYING):
        await asyncio.to_thread(onboard, shop)
    busy = (
        "audit:failed check:failed check:failed pull:finished pull:scheduled"
        " push:waiting push:waiting sync:suspended"
    )
    await work_until(cluster, {LEAVING: busy, STAYING: busy})
    neighbour = await traces_of(client, STAYING)
    assert all(neighbour.values())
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
