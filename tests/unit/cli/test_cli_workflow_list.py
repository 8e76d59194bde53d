"""``raftq workflows`` and ``Workflow.list``."""

import asyncio
import json

import pytest
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/shop")


@app.workflow(keep=0)
def order(flow, at: int) -> int:
    return flow.receive("approved")


@pytest.fixture
def workflows():
    with InMemoryApp(app) as jobs:
        for key in ("acme-1", "acme-2", "zeta-1"):
            order.options(key=key, group=key[:4]).enqueue(at=5)
            jobs.advance("1s")
        order.job("acme-1").send("approved", 7)
        jobs.advance("1h")
        yield lambda *words: invoke(Opened(jobs.queue), "workflows", *words)


@pytest.mark.usefixtures("workflows")
def test_list_has_live_and_ended_workflows_of_a_group():
    live, ended = order.list(group="acme")
    assert (live.key, live.waits.signals) == ("acme-2", ["approved"])
    assert (ended.key, ended.state, ended.result, ended.archived) == ("acme-1", "finished", 7, True)
    assert asyncio.run(order.alist(key_prefix="acme", state="finished")) == [ended]


def test_workflows_prints_pages(workflows):
    first = workflows("shop/order", "--limit", "2")
    assert ("zeta-1" in first.out, "acme-2" in first.out, "acme-1" in first.out) == (
        True,
        True,
        False,
    )
    cursor = first.err.partition("--cursor ")[2].strip()
    last = json.loads(workflows("--cursor", cursor, "-o", "jsonl").out)
    assert (last["key"], last["arguments"]) == ("acme-1", {"at": 5})


def test_workflows_warns_about_unknown_function(workflows):
    assert "/shop/order" in workflows("/shop/ordr").err
