"""Each page of the dashboard, and an action: on PostgreSQL, through another shard, with TLS, and behind a proxy."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from playwright.sync_api import expect
from tests.integration.web.scenes import DASHBOARD, app, refund, start, url
from tests.support.apps.web_shop import Shop, navigate
from tests.support.auth.tokens import secret_of, write_tokens
from tests.support.client.schedules import set_schedule
from tests.support.in_process.node import ELSEWHERE
from tests.support.postgres.server import fresh_flags, shared_server
from tests.support.processes.node import NodeProcess
from tests.support.processes.proxies import Proxy
from tests.support.processes.secured_node import SecuredNode
from tests.support.processes.shards import asked_process

from raftq import Client


@pytest.fixture(params=["postgres", "shards", "tls", "nginx"])
def deployed(request: pytest.FixtureRequest, tmp_path: Path, shop: Shop) -> Iterator[Shop]:
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        node: Any
        credentials = None
        if request.param == "postgres":
            # `fresh_flags` runs an event loop, and Playwright already has one in this thread.
            flags = pool.submit(stack.enter_context, fresh_flags(shared_server())).result()
            node = stack.enter_context(NodeProcess(tmp_path / "data", *flags))
        elif request.param == "shards":
            node = stack.enter_context(asked_process(tmp_path, ELSEWHERE))
        elif request.param == "tls":
            secured = SecuredNode(tmp_path)
            write_tokens(secured.tokens, ada=["all:*"])
            secured.secrets["ada"] = secret_of("ada")
            stack.enter_context(secured)
            node = SimpleNamespace(http_url=secured.http_url, text_url=secured.url)
            credentials = secured.credentials("ada")
        else:
            behind = stack.enter_context(NodeProcess(tmp_path / "data"))
            proxy = stack.enter_context(Proxy("nginx", tmp_path, [behind.http]))
            node = SimpleNamespace(http_url=proxy.url, text_url=behind.text_url)
        client = stack.enter_context(Client(node.text_url, credentials=credentials))
        deployed = Shop(node, client, shop.browser, credentials)
        stack.enter_context(deployed.worker(app))
        yield deployed


def test_each_page_opens_and_actions_work(deployed: Shop) -> None:
    shop, client = deployed, deployed.client
    client.configure("/shop/*", history="1h")
    set_schedule(client, "/shop/report")
    failed = shop.failed_task("/shop/charge", "KeyError: sku")
    workflow = start(shop, refund, "order-1", "suspended")
    (failure,) = client.diagnostics.failures("/shop")
    pages = {
        "overview": ({}, "Dead-lettered"),
        "queues": ({}, "/shop/charge"),
        "queue": ({"name": "/shop/charge"}, failed.id),
        "events": ({"queue": "/shop/charge"}, failed.id),
        "failed": ({}, "KeyError"),
        "error": ({"queue": failure.queue, "error": failure.error}, failed.id),
        "history": ({}, "KeyError: sku"),
        "record": ({"id": failed.id}, "KeyError: sku"),
        "schedules": ({}, "report"),
        "schedule": ({"queue": "/shop/report"}, "Next times"),
        "topics": ({}, "No topics yet"),
        "trace": ({"header": "order=1"}, "0 jobs found"),
        "workers": ({}, refund.queue),
        "cluster": ({}, "Durability"),
        "token": ({}, "has full access"),
        "workflows": ({}, "order-1"),
        "task": ({"id": workflow}, "small refund"),
    }
    assert pages.keys() | {"sign-in"} == {it.stem for it in DASHBOARD.glob("pages/*.js")}
    page = shop.open("", ignore_https_errors=True)
    for name, (query, text) in pages.items():
        navigate(page, url(name, **query))
        expect(page.locator("main")).to_contain_text(text)
        expect(page.locator("main")).not_to_contain_text("Retrying. ")

    page.get_by_role("button", name="Send approved").click()
    page.get_by_label("Yes").press("Space")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("large refund")
    navigate(page, url("record", id=failed.id))
    page.get_by_role("button", name="Rerun").click()
    page.locator("dialog .primary").click()
    expect(page.locator(".summary")).to_contain_text("waiting")

    navigate(page, url("queue", name="/shop/charge", state="failed"))
    page.get_by_role("button", name="Requeue 1").click()
    page.locator("dialog .primary").click()
    expect(page.locator("rq-toast")).to_contain_text("1 task requeued")
    client.delete(*client.claim("/shop/charge", limit=2))
    expect(page.locator("rq-toast")).to_contain_text("It completed")
    assert shop.errors_but_not_found() == []
