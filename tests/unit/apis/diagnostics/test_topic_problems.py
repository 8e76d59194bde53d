"""What ``raftq check`` says about full subscribers, and about subscriptions that nobody uses."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.in_process.services import ask, token
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, UNSERVED_MS

pytestmark = pytest.mark.asyncio
UNSUBSCRIBE = f"raftq topics unsubscribe {PAID} {MAIL}"
STUB = {"external": True}


@pytest_asyncio.fixture
async def node():
    async with topic_node() as node:
        yield node


async def problems(service):
    return (await ask(service, "problems")).problems


async def test_topic_problems_name_full_subscriber_and_its_limit(node):
    await node.subscribe(MAIL, POINTS)
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.publish(*range(30))
    for _ in range(4):
        await node.after(8_000)
    (problem,) = await problems(node.service)
    assert (problem.kind, problem.queue, problem.tasks) == ("topic_blocked", PAID, 29)
    assert MAIL in problem.what
    assert "max_tasks" in problem.why
    assert problem.do.endswith(UNSUBSCRIBE)
    assert await problems(token(node.service, "other", "all:/other/*")) == []


async def test_topic_problems_say_when_held_subscription_loses_its_messages(node):
    await node.subscribe(MAIL, POINTS, in_code=True)
    await node.ask("unsubscribe", topic=PAID, queue=MAIL)
    assert await problems(node.service) == []
    await node.publish(1, 2)
    await node.after(600_000)
    (problem,) = [it for it in await problems(node.service) if it.kind == "topic_blocked"]
    assert (problem.queue, problem.tasks) == (PAID, 2)
    assert "wait for a rollback. Without one in 1h00m, it misses them." in problem.why
    assert problem.do == f"roll back, or end the subscription now: {UNSUBSCRIBE}"


async def test_topic_problems_report_backlog_of_abandoned_subscriber(node):
    await node.subscribe(MAIL)
    await node.publish(1, 2)
    await node.after(LATE_MS - 1)
    assert await problems(node.service) == []
    await node.after(2)
    (problem,) = [it for it in await problems(node.service) if it.kind == "subscription_unused"]
    assert (problem.queue, problem.tasks) == (MAIL, 2)
    assert problem.do.endswith(UNSUBSCRIBE)


@pytest.mark.parametrize(
    ("receipt", "polled", "is_reported"),
    [
        ({}, "/mail/other", True),
        ({}, MAIL, False),
        ({}, "/mail/gpu", False),
        ({}, "/sms/other", False),
        ({}, "/mail/stub", False),
        (STUB, "/mail/other", False),
        (STUB, "/mail/stub", False),
    ],
)
async def test_topic_problems_report_function_that_running_workers_lack(
    node, receipt, polled, is_reported
):
    records = {"receipt": receipt, "other": {}, "gpu": {"pool": "gpu"}, "stub": STUB}
    docs = [
        {"namespace": "/mail/raftq-functions", "key": name, "value": record}
        for name, record in records.items()
    ]
    await node.ask("modify", doc_inserts=docs)
    await node.subscribe(MAIL, in_code=True)
    await node.after(UNSERVED_MS + 1)
    worker = asyncio.ensure_future(node.ask("claim", queues=[polled], claimant="w", wait_ms=60_000))
    await node.after(0)
    found = [(it.kind, it.queue) for it in await problems(node.service)]
    worker.cancel()
    assert found == [("subscription_unused", MAIL)] * is_reported
