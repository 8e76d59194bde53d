"""The manual's recipes for erasure and offboarding leave nothing in an export or in the history."""

import asyncio
import re
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import pytest_asyncio
from tests.support.client.raftq_command import Ran, invoke
from tests.support.client.workers import serving
from tests.support.in_process.deployments import Cluster, over
from tests.support.in_process.node import ELSEWHERE, POSTGRES, RAFT, http_server
from tests.support.waiting import until

import raftq
from raftq.cli.error_messages import CONFLICT, NOTHING, OK

pytestmark = [pytest.mark.real_time, pytest.mark.asyncio, pytest.mark.slow]

DOCS = Path(__file__).parents[3] / "docs"
ADA, BOB = "ada@example.org", "bob@example.org"
PADDING = "x " * 50_000  # moves a journal to disk

shop, billing = raftq.App("/shop"), raftq.App("/billing")
cleaned: list[str] = []


@shop.topic
def mailed(address: str) -> None: ...


@billing.job(on=mailed, keep="1h")
async def meter(address: str) -> None: ...


@shop.job(keep="1h")
async def look_up(name: str) -> str:
    return f"{name}@example.org"


@shop.workflow(keep="1h")
async def conversation(flow: raftq.AsyncFlow) -> None:
    await flow.receive("mail")
    await flow.receive("close")


@shop.topic
def refunded(tenant: str) -> None: ...


@billing.job(on=refunded)
async def book(tenant: str) -> None:
    cleaned.append("book")


@shop.job
async def notify(tenant: str) -> None:
    cleaned.append("notify")
    raftq.current_job().then(refunded, tenant)


@shop.job
async def refund(tenant: str) -> None:
    cleaned.append("refund")
    raftq.current_job().then(notify, tenant)


@shop.workflow
async def order(flow: raftq.AsyncFlow) -> None:
    try:
        await flow.receive("shipped")
    except asyncio.CancelledError:
        await flow.enqueue(refund, flow.group)
        raise


@pytest_asyncio.fixture(params=[RAFT, POSTGRES, ELSEWHERE])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with over("http", http_server, request.param)() as cluster:
        shop.client = billing.client = cluster.blocking_client()
        for topic, job in ((mailed, meter), (refunded, book)):
            assert (await run(cluster, f"topics subscribe {topic.queue} {job.queue}")).code == OK
        yield cluster


async def run(cluster: Cluster, line: str) -> Ran:
    node = SimpleNamespace(connect=lambda *_, **_options: cluster.blocking_client())
    return await asyncio.to_thread(invoke, node, *shlex.split(line), "--url", cluster.url)


def recipe(page: str, heading: str) -> list[str]:
    section = (DOCS / page).read_text("utf-8").partition(f"## {heading}")[2].partition("\n#")[0]
    return re.findall(r"^    raftq ([^#\n]+)", section, re.MULTILINE)


async def states_of(client: raftq.AsyncClient, path: str) -> str:
    return " ".join(sorted(job.state for job in (await client.jobs.list(path)).tasks))


async def work_until(cluster: Cluster, path: str, states: str) -> None:
    """Run the workers of both apps until the jobs at ``path`` have these states."""
    client = cluster.client()

    async def has_states() -> bool:
        return await states_of(client, path) == states

    async with (
        serving(shop.worker(client=cluster.client())),
        serving(billing.worker(client=cluster.client())),
    ):
        await until(has_states)


async def stored(cluster: Cluster, folder: Path) -> bytes:
    """Return an export, and all records of the history."""
    file = folder / "export"
    assert (await run(cluster, f"export {file} --force")).code == OK
    client = cluster.client()
    ids = [record.id for record in (await client.history.search(limit=1_000)).records]
    return file.read_bytes() + repr([await client.history.search(id=id_) for id_ in ids]).encode()


async def test_erasure_by_guide_leaves_nothing(cluster: Cluster, tmp_path: Path) -> None:
    def converse(address: str) -> None:
        for padding in ("", PADDING):
            handle = conversation.enqueue()
            handle.send("mail", [address, padding])
            handle.send("close")
        conversation.enqueue().send("mail", address)
        look_up.enqueue(address.partition("@")[0])
        mailed.publish(address)

    for address in (ADA, BOB):
        await asyncio.to_thread(converse, address)
    await work_until(cluster, "/", " ".join(["finished"] * 8 + ["suspended"] * 2))
    assert (await run(cluster, f"queues pause {mailed.queue}")).code == OK
    for address in (ADA, BOB):
        await asyncio.to_thread(mailed.publish, address)
        unread = await asyncio.to_thread(conversation.enqueue)
        await asyncio.to_thread(unread.send, "mail", address)

    find, remove, preview, erase = recipe("history.md", "Delete a customer's records")
    ids = (await run(cluster, f"{find} -o id")).out.split()
    assert len(ids) == 7
    for line in (remove.replace("ID", " ".join(ids)), preview, f"{erase} --yes"):
        assert (await run(cluster, line)).code == OK, line

    left = await stored(cluster, tmp_path)
    # The deletion itself has the text, as the manual says.
    assert left.count(ADA.encode()) == left.count(b'"text":"%b"' % ADA.encode())
    assert len((await cluster.client().jobs.list("/", text=BOB)).tasks) == 7
    assert BOB.encode() in left


async def offboard(cluster: Cluster) -> int:
    """Run the commands of the guide once, and return the exit code of ``rm``."""
    cancel, clear, remove, erase = recipe("tenants.md", "Offboard a tenant")
    assert (await run(cluster, f"{cancel} --yes")).code in (OK, NOTHING)
    assert (await run(cluster, clear)).code == OK
    removed = await run(cluster, f"{remove} --yes")
    assert (await run(cluster, f"{erase} --yes")).code == OK
    return removed.code


async def test_offboarding_by_guide_leaves_nothing_in_other_apps_or_topics(cluster, tmp_path):
    async def publish() -> None:
        for group, address in (("acme", ADA), ("globex", BOB)):
            await asyncio.to_thread(mailed.options(group=group).publish, address)

    await publish()
    await work_until(cluster, "/billing", "finished finished")
    assert (await run(cluster, f"queues pause {mailed.queue}")).code == OK
    await publish()
    assert await offboard(cluster) == OK
    assert ADA.encode() not in await stored(cluster, tmp_path)
    assert len((await cluster.client().jobs.list("/", text=BOB)).tasks) == 2


async def test_offboarding_by_guide_waits_for_all_cleanup(cluster: Cluster) -> None:
    cleaned.clear()
    stages = [refund.queue, notify.queue, refunded.queue, book.queue]
    for queue in stages:
        assert (await run(cluster, f"queues pause {queue}")).code == OK
    await asyncio.to_thread(order.options(group="acme").enqueue)
    await work_until(cluster, order.queue, "suspended")
    assert await offboard(cluster) == CONFLICT
    for queue in stages:
        await work_until(cluster, queue, "waiting")
        assert await offboard(cluster) == CONFLICT, queue
        assert (await run(cluster, "rm / --group acme --force --yes")).code == CONFLICT, queue
        assert (await run(cluster, f"queues resume {queue}")).code == OK
    await work_until(cluster, "/", "")
    assert cleaned == ["refund", "notify", "book"]
    assert await offboard(cluster) != CONFLICT
    assert (await cluster.client().history.search(group="acme")).records == []
