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
    first = workflows("/shop/order", "--limit", "2")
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


@pytest.fixture
def family():
    """A parent and its child, which are kept for an hour, and a job with the parent's key."""
    shop = raftq.App("/shop")
    mail = shop.job(name="mail", schedule="1d")(lambda: None)

    @shop.workflow(keep="1h")
    def page(flow) -> None: ...

    @shop.workflow(keep="1h")
    def book(flow) -> None:
        flow.child(page.options(key="page one"))

    with InMemoryApp(shop) as jobs:
        book.options(key="7").enqueue()
        mail.options(key="7", delay="1d").enqueue()
        jobs.advance()
        yield jobs, lambda *words: invoke(Opened(jobs.queue), *words)


@pytest.mark.parametrize("age", ["1s", "2h"], ids=["kept", "archived"])
def test_workflows_lists_children_only_on_request(family, age):
    jobs, run = family
    jobs.advance(age)

    def listed(*words):
        rows = map(json.loads, run("workflows", *words).out.splitlines())
        return sorted((it["workflow"], bool(it.get("parent"))) for it in rows)

    book, page = ("/shop/book", False), ("/shop/page", True)
    assert (listed(), listed("--state", "finished")) == ([book], [book])
    assert listed("--children") == [book, page]
    assert listed("/shop/page") == listed("--key-prefix", "page") == [page]


@pytest.mark.parametrize(("path", "count"), [("/shop", 2), ("/shop/order", 2), ("/shop/ord", 0)])
def test_workflows_lists_live_and_ended_ones_under_a_path(workflows, path, count):
    assert len(workflows(path, "--group", "acme", "-o", "id").out.split()) == count


def test_get_finds_a_key_unless_several_functions_have_it(family):
    _, run = family
    assert json.loads(run("get", "page one").out)["key"] == "page one"
    ambiguous = run("get", "7")
    assert (ambiguous.code, "raftq get /shop/book --task-key 7" in ambiguous.err) == (2, True)
    assert run("get", "8").code == 4


def test_views_hide_internal_queues(family):
    _, run = family
    assert (
        run("queues", "-o", "id").out
        == run("queues", "-o", "id", "--limit", "1").out
        == "/shop/mail\n"
    )
    assert len(run("queues", "--all", "-o", "id").out.split()) == 4
    assert (
        run("queues", "--exact", "/shop/raftq-schedules", "-o", "id").out
        == "/shop/raftq-schedules\n"
    )
    assert "gc=0" not in run("top", "--count", "1").out


@pytest.mark.parametrize(
    "command",
    ["workflows /shop/order", "jobs /shop --state waiting", "task list /shop/order --values"],
)
def test_list_shows_size_and_beginning_of_large_arguments(command):
    shop = raftq.App("/shop")

    @shop.workflow(name="order")
    def large(_flow, at: str) -> None: ...

    with InMemoryApp(shop) as jobs:
        shop.client.configure(large.queue, paused=True)
        large.enqueue("x" * 300_000)
        out = invoke(Opened(jobs.queue), *command.split(), "-o", "wide").out
    assert '(300,009 bytes) {"at":"xxx' in out
    assert len(out) < 2_000


def test_get_shows_result_progress_and_timeline_beside_large_arguments():
    shop = raftq.App("/shop")

    @shop.workflow
    def large(flow, text: str) -> int:
        flow.progress = "counted"
        return flow.step(len, text)

    with InMemoryApp(shop) as jobs:
        handle = large.enqueue("x" * 1_100_000)
        jobs.advance()
        out = invoke(Opened(jobs.queue), "get", handle.id, "-o", "table").out
    for line in ("result    1100000", 'progress  "counted"', "timeline  ", "value     (1,100,0"):
        assert f"\n{line}" in out
    assert len(out) < 2_000


@pytest.mark.parametrize(
    ("caught", "path", "code", "requeued"),
    [(True, "/shop", 4, 0), (False, "/shop", 0, 1), (False, "/shop/send", 2, 0)],
)
def test_requeue_all_mentions_a_failed_child_only_if_its_workflow_remains_failed(
    caught, path, code, requeued
):
    shop = raftq.App("/shop")

    @shop.job(attempts=1)
    def send(to: str) -> None:
        raise OSError(to)

    @shop.workflow
    def notify(flow) -> None:
        flow.map(send, ["ada"], return_exceptions=caught)

    with InMemoryApp(shop) as jobs:
        handle = notify.enqueue()
        jobs.advance()
        ran = invoke(Opened(jobs.queue), "requeue", path, "--all")
    assert (ran.code, f"{requeued} task" in ran.err) == (code, True)
    assert (f"raftq requeue {handle.id}" in ran.err) == (code == 2)
