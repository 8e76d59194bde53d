"""The dashboard reports cluster changes, and keeps working during a failover."""

import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Locator, Page, expect
from tests.e2e.backlog import SlowLink
from tests.support.apps.web_shop import Shop
from tests.support.postgres.server import fresh_flags, shared_server
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import NodeProcess

from free_ports import free_ports
from raftq import Client

WAIT_MS = 120_000  # an election on a loaded machine


def figure(within: Page | Locator, name: str) -> Locator:
    """Return the value of the first figure with this label."""
    return within.locator(f"dt:text-is('{name}') + dd").first


@pytest.fixture
def postgres_flags() -> Iterator[tuple[str, ...]]:
    # `fresh_flags` runs an event loop, and Playwright already has one in this thread.
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        yield pool.submit(stack.enter_context, fresh_flags(shared_server())).result()


def test_cluster_page_shows_leader_tolerance_and_lag(tmp_path: Path, shop: Shop) -> None:
    with ClusterProcess(tmp_path, 3) as cluster, shop.browser.new_page() as page:
        leader, follower = cluster.leader(), cluster.follower()
        page.goto(f"{cluster[leader].http_url}/ui/cluster.html")
        expect(figure(page, "Leader")).to_have_text(leader)
        expect(figure(page, "Term")).to_have_text(str(cluster.status(leader)["term"]))
        expect(figure(page, "May still fail")).to_have_text("1 node")
        expect(page.locator(".nodes .leader h3")).to_have_text(leader)
        cluster.kill(follower)
        with Client(cluster.text_url(leader)) as client:
            client.put("/shop/mail", 1)
        node = page.get_by_role("listitem", name=follower)
        expect(node).to_contain_text("unreachable")
        expect(figure(node, "Log index")).to_have_text(re.compile(r"^\d+$"))
        expect(figure(node, "Lag")).to_have_text(re.compile(r"^[1-9]\d*$"))
        expect(figure(page, "May still fail")).to_have_text("0 nodes")
        assert Axe().run(page).response["violations"] == []


def test_cluster_page_does_not_count_lost_learner_of_shard(shop: Shop) -> None:
    page = shop.open("cluster.html")
    cluster = page.evaluate("import('/ui/lib/api.js').then(({ get }) => get('/v1/cluster'))")
    (leader,) = cluster["members"]
    cluster["members"] += [
        {**leader, "id": "n2", "role": "follower"},
        {**leader, "id": "n3", "role": "follower"},
        {**leader, "id": "n4", "role": "lost", "is_voter": False},
    ]
    page.route("**/v1/cluster", lambda route: route.fulfill(json={**cluster, "shard": "mail"}))
    nodes = page.get_by_role("region", name="Nodes of shard mail")
    expect(nodes.get_by_role("listitem", name="n4")).to_contain_text("learner")
    expect(figure(page, "May still fail")).to_have_text("1 node")
    page.context.close()
    assert shop.errors == []


def test_cluster_page_has_no_leader_or_term_on_postgres(
    tmp_path: Path, shop: Shop, postgres_flags: tuple[str, ...]
) -> None:
    with (
        NodeProcess(tmp_path / "a", *postgres_flags, "--node-id", "a") as node,
        NodeProcess(tmp_path / "b", *postgres_flags, "--node-id", "b"),
        shop.browser.new_page() as page,
    ):
        page.goto(f"{node.http_url}/ui/cluster.html")
        expect(page.locator(".nodes h3")).to_have_text(["a", "b"])
        expect(figure(page, "Database")).to_have_text("connected")
        expect(figure(page, "May still fail")).to_have_text("1 node")
        expect(page.locator("main")).not_to_contain_text(re.compile("[Ll]eader|Term|Lag"))


def test_open_dashboard_survives_leader_loss(tmp_path: Path, shop: Shop) -> None:
    with ClusterProcess(tmp_path, 3) as cluster, shop.browser.new_page() as page:
        leader = cluster.leader()
        here = min(cluster.nodes.keys() - {leader})
        with Client(cluster.text_url(here)) as client:
            task = client.put("/shop/charge", {"order": 7})
            client.modify(changes=[task.change(queue="/shop/charge/err", delay=0, err="no")])
            page.set_default_timeout(WAIT_MS)
            errors: list[str] = []
            page.on("pageerror", lambda error: errors.append(str(error)))
            host, port = cluster[here].http
            page.goto(f"http://{host}:{port}/ui/task.html?id={task.id}")
            expect(page.locator(".summary")).to_contain_text("failed", timeout=WAIT_MS)
            cluster.kill(leader)
            lost = page.locator("rq-sidebar .cluster .count")
            expect(lost).to_have_text("1 down", timeout=WAIT_MS)
            page.get_by_role("button", name="Requeue", exact=True).click()
            expect(page.locator(".summary")).to_contain_text("waiting", timeout=WAIT_MS)
            assert client.task(task.id).queue == "/shop/charge"
            page.get_by_role("link", name="Overview").click()
            expect(page.locator(".problems")).to_contain_text(
                f"see the log of {leader} and start it"
            )
            assert errors == []


def test_cluster_page_shows_features_awaiting_upgrade(shop: Shop) -> None:
    page = shop.open("cluster.html")
    # Not route.fetch(), which raises if the page is closed meanwhile.
    cluster = page.evaluate("import('/ui/lib/api.js').then(({ get }) => get('/v1/cluster'))")
    cluster["notes"] = ["off until you run 'raftq cluster upgrade'"]
    page.route("**/v1/cluster", lambda route: route.fulfill(json=cluster))
    expect(page.locator(".notice")).to_contain_text("raftq cluster upgrade")
    page.context.close()
    assert shop.errors == []


def test_dashboard_keeps_sidebar_and_last_data_while_loading(shop: Shop) -> None:
    page = shop.open("queue.html?name=/shop/mail")
    page.evaluate("document.querySelector('rq-sidebar').isTheSame = true")
    page.route("**/v1/**", lambda _: None)  # the cluster is slow
    menu = page.get_by_role("navigation", name="Main")
    menu.get_by_role("link", name="Failed").click()
    expect(menu.get_by_role("link", name="Failed")).to_have_attribute("aria-current", "page")
    # The previous page stays meanwhile, but its buttons cannot be pressed.
    expect(page.locator("main > [inert] h1")).to_have_text("/shop/mail")
    page.go_back()
    expect(page.locator("main > :not([inert]) h1")).to_have_text("/shop/mail")
    assert page.evaluate("document.querySelector('rq-sidebar').isTheSame")
    page.context.close()
    assert shop.errors == []


def test_overview_leads_to_a_follower_that_is_far_behind(tmp_path: Path, shop: Shop) -> None:
    with ClusterProcess(tmp_path, 2) as cluster, shop.browser.new_page() as page:
        leader, (port,) = cluster.leader(), free_ports(1)
        link = SlowLink(("127.0.0.1", port), 1e9)
        cluster.join("n3", leader, "--peer", f"127.0.0.1:{port}", "--peer-advertise", link.address)
        page.goto(f"{cluster[leader].http_url}/ui/")
        expect(page.locator("main")).to_contain_text("tolerates 1 node", timeout=WAIT_MS)
        link.bytes_per_s = 1e6
        with Client(cluster.text_url(leader), timeout="2m") as client:
            for _ in range(15):  # few log entries, but two minutes for that link
                client.put("/shop/import", os.urandom(8_000_000))
        worst = page.locator(".problems li").first
        expect(worst).to_contain_text("n3 cannot serve: this node has not caught", timeout=WAIT_MS)
        worst.get_by_role("link", name="View nodes").click()
        node = page.get_by_role("listitem", name="n3")
        expect(node).to_contain_text(re.compile(r"cannot serve.*Lag\s*[1-9]", re.DOTALL))
        expect(page.locator(".summary")).to_contain_text("2 of 3 nodes healthy.")
        link.bytes_per_s = 1e9
        expect(page.locator(".summary")).to_contain_text("All 3 nodes healthy.", timeout=WAIT_MS)
