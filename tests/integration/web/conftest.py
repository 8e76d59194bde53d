"""A node with sample data and a browser, shared by the dashboard tests of a module."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright
from tests.support.apps.web_shop import HOSTILE, Shop, launch_browser
from tests.support.auth.tokens import secret_of, write_tokens
from tests.support.client.schedules import set_schedule
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import NodeProcess

from raftq import Client, Credentials, Insert


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder: Path = tmp_path_factory.mktemp("web")
    tokens = folder / "tokens.toml"
    write_tokens(tokens, ada=["all:*"], reader=["read:*"], clerk=["read:/shop/*"])
    with (
        NodeProcess(folder / "data", "--node-id", "n1", "--tokens", str(tokens)) as node,
        Client(node.text_url, credentials=Credentials(token=secret_of("ada"))) as client,
        sync_playwright() as playwright,
    ):
        browser = launch_browser(playwright)
        set_schedule(client, "/shop/report", "0 3 1 1 *", timezone="Europe/Berlin")
        client.put_many(Insert("/shop/mail", {"to": HOSTILE}) for _ in range(3))
        client.configure("/shop/mail", max_running=1)
        client.claim("/shop/mail", lease="10m")
        shop = Shop(node, client, browser)
        shop.failed_task("/shop/charge")
        yield shop
        browser.close()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcess]:
    with ClusterProcess(tmp_path, 3) as cluster:
        yield cluster


@pytest.fixture
def replicated_shop(cluster: ClusterProcess, shop: Shop) -> Iterator[Shop]:
    """An empty cluster of three nodes. A follower serves the dashboard."""
    with Client(cluster.text_url(), timeout="2m") as client:
        yield Shop(cluster[cluster.follower()], client, shop.browser)


@pytest.fixture(autouse=True)
def _close_pages(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep a failed test's open page from reporting errors to the tests after it."""
    shop = request.getfixturevalue("shop") if "shop" in request.fixturenames else None
    yield
    if shop:
        for context in shop.browser.contexts:
            context.close()
        shop.errors.clear()
