"""Live updates: all tabs of a browser share one event stream."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect, sync_playwright
from tests.support.apps.web_shop import launch_browser
from tests.support.auth.tokens import secret_of, write_tokens
from tests.support.processes.cluster import ClusterProcess, until
from tests.support.processes.load_balancer import SharedAddress
from tests.support.processes.node import NodeProcess

from raftq import Client, Credentials

WAIT_MS = 120_000  # a loaded machine
TABS = 3
IS_IDLE = "import('/ui/lib/updates.js').then(({ needsFetch }) => !needsFetch(performance.now()))"
FIVE_SECONDS_LATER = "import('/ui/lib/api.js').then(({ node }) => { node.quietMs += 5000 })"
HIDE = """() => {
    Object.defineProperty(document, 'hidden', { value: true })
    document.dispatchEvent(new Event('visibilitychange'))
}"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        yield launch_browser(playwright)


def disable_periodic_refresh(route: Route) -> None:
    """Make the dashboard fetch only after an event, not also every 15 seconds."""
    answer = route.fetch()
    text = answer.text()
    assert "15_000" in text
    route.fulfill(response=answer, body=text.replace("15_000", "Infinity"))


def until_idle(page: Page) -> None:
    """Wait until the page relies on the stream. ``wait_for_function`` would take the promise itself for true."""
    until(lambda: page.evaluate(IS_IDLE), "the page has stopped polling")


def open_tabs(context: BrowserContext, address: SharedAddress, count: int) -> list[Page]:
    """Open tabs and wait until they are idle."""
    context.route("**/updates.js", disable_periodic_refresh)
    context.set_default_timeout(WAIT_MS)
    pages = [context.new_page() for _ in range(count)]
    for page in pages:
        page.goto(f"{address.url}/ui/queues.html")
    for page in pages:
        until_idle(page)
    return pages


def test_dashboard_tabs_share_one_stream_that_closes_when_hidden(
    tmp_path: Path, browser: Browser
) -> None:
    tokens = tmp_path / "tokens.toml"
    write_tokens(tokens, ada=["all:*"])
    with (
        NodeProcess(tmp_path / "data", "--tokens", str(tokens)) as node,
        SharedAddress(node.http) as address,
        Client(node.text_url, credentials=Credentials(token=secret_of("ada"))) as client,
        browser.new_context() as context,
    ):
        context.add_init_script(f"sessionStorage.setItem('raftq-token', '{secret_of('ada')}')")
        tabs = open_tabs(context, address, TABS)
        client.put("/shop/mail", 1)
        for tab in tabs:
            expect(tab.locator("main")).to_contain_text("/shop/mail", timeout=WAIT_MS)
        assert (address.streams, address.max_streams) == (1, 1)
        for tab in tabs:
            tab.evaluate(HIDE)
        until(lambda: address.streams == 0, "the stream is closed")


def test_dashboard_stream_fails_over_to_other_node(tmp_path: Path, browser: Browser) -> None:
    with ClusterProcess(tmp_path, 3) as cluster:
        there = cluster.leader()
        here = min(cluster.nodes.keys() - {there})
        with (
            SharedAddress(cluster[here].http, cluster[there].http) as address,
            Client(cluster.text_url(there)) as client,
            browser.new_context() as context,
        ):
            (page,) = open_tabs(context, address, 1)
            expect(page.locator("rq-sidebar")).to_contain_text(
                f"Connected to {here}", timeout=WAIT_MS
            )
            cluster.kill(here)
            expect(page.locator("rq-sidebar")).to_contain_text(
                f"Connected to {there}", timeout=WAIT_MS
            )
            until_idle(page)
            client.put("/shop/mail", 1)
            expect(page.locator("main")).to_contain_text("/shop/mail", timeout=WAIT_MS)
            assert address.streams == 1


def test_dashboard_polls_without_shared_worker_and_reports_lost_node(
    tmp_path: Path, browser: Browser
) -> None:
    with (
        NodeProcess(tmp_path / "data") as node,
        Client(node.text_url) as client,
        browser.new_context() as context,
    ):
        context.add_init_script("delete globalThis.SharedWorker")
        page = context.new_page()
        page.goto(f"{node.http_url}/ui/queues.html")
        expect(page.locator(".summary")).to_contain_text("0 queues.", timeout=WAIT_MS)
        client.put("/shop/mail", 1)
        expect(page.locator("main")).to_contain_text("/shop/mail", timeout=WAIT_MS)
        node.kill()
        page.evaluate(FIVE_SECONDS_LATER)
        expect(page.locator(".notices")).to_contain_text("is unreachable", timeout=WAIT_MS)
