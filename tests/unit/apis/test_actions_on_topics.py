"""A bulk action on an app destroys no message of its topics, unless it erases a tenant."""

import pytest
import pytest_asyncio
from tests.support.in_process.topics import MAIL, PAID, topic_node

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def node():
    """A node on which a job and a message of the group acme wait."""
    async with topic_node() as node:
        await node.subscribe(MAIL)
        await node.ask("modify", inserts=[{"queue": "/shop/order", "group": "acme"}])
        await node.publish(7, id="m", group="acme", delay_ms=1_000)
        yield node


@pytest.mark.parametrize("path", ["/shop", "/"])
@pytest.mark.parametrize("dry_run", [False, True])
async def test_cancel_of_app_leaves_messages_alone(node, path, dry_run):
    reply = await node.ask("cancel", path=path, group="acme", dry_run=dry_run)
    assert reply.counts == {"cancelled": 1}
    await node.after(1_000)
    assert await node.values(MAIL) == [7]


@pytest.mark.parametrize(
    "selection", [{"path": "/shop/raftq-topics"}, {"path": PAID}, {"queue": PAID}, {"ids": ["m"]}]
)
async def test_cancel_reaches_messages_by_name(node, selection):
    assert (await node.ask("cancel", **selection)).counts == {"cancelled": 1}
    await node.after(1_000)
    assert await node.values(MAIL) == []


async def test_dead_lettered_message_leaves_its_app_only_for_its_own_topic(node):
    await node.ask(
        "modify", changes=[{"id": "m", "version": 0, "queue": f"{PAID}/err", "err": "x"}]
    )
    assert not (await node.ask("cancel", path="/shop", state="failed")).counts
    assert not (await node.ask("requeue", path="/shop", to="/shop/order")).counts
    assert (await node.ask("requeue", path="/shop")).counts == {"requeued": 1}
    await node.after(0)
    assert await node.values(MAIL) == [7]


async def test_delete_tasks_of_group_removes_its_waiting_messages(node):
    assert (await node.ask("delete_tasks", path="/shop", group="acme")).count == 2
    assert not await node.tasks(PAID)
