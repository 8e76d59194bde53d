"""A page is live, or shows its age, and reports what is wrong with the cluster, in a real browser."""

import re
import signal
from pathlib import Path

import pytest
from playwright.sync_api import Page, Route, expect
from tests.integration.web.scenes import url
from tests.support.apps.web_shop import Shop, navigate
from tests.support.auth.tokens import secret_of
from tests.support.processes.cluster import ClusterProcess, until

from raftq import Client, Insert


def open_with_clock(shop: Shop, path: str) -> Page:
    """Open a page whose clock runs, but can also be advanced."""
    page = shop.open(path)
    page.clock.install()
    page.reload()
    expect(page.locator("main h1")).to_be_visible()
    return page


def test_pages_are_stale_within_five_seconds_while_their_node_hangs(shop: Shop) -> None:
    page = open_with_clock(shop, "queues.html")
    navigate(page, "cluster.html")
    summary, sidebar = page.locator(".summary"), page.locator("rq-sidebar")
    shop.node.signal(signal.SIGSTOP)
    try:
        page.clock.run_for(5_000)
        # Well before a request times out.
        expect(summary).to_contain_text("is unknown. Last updated at", timeout=3_000)
        expect(page.locator("main")).not_to_contain_text(re.compile("healthy|other nodes"))
        expect(sidebar).to_contain_text("Cannot reach n1")
        page.go_back()
        expect(page.locator("main h1")).to_have_text("Queues")
        assert "is unknown" in summary.inner_text()
    finally:
        shop.node.signal(signal.SIGCONT)
    expect(summary).not_to_contain_text("is unknown")
    expect(sidebar).to_contain_text("Connected to n1")


def test_page_that_loads_slowly_shows_its_age_and_no_outage(shop: Shop) -> None:
    page = open_with_clock(shop, "history.html")
    expect(page.locator(".age")).to_have_count(0)
    held = list[Route]()
    page.route("**/v1/history?*", lambda route, _request: held.append(route))
    with page.expect_request("**/v1/history?*"):
        page.evaluate("() => { document.querySelector('main > *').refresh() }")
    for _ in range(3):
        with page.expect_request_finished(lambda request: "/v1/history" not in request.url):
            page.clock.run_for(2_000)
    assert "As of" in page.locator(".age").inner_text()
    assert "unreachable" not in page.locator("main").inner_text()
    for route in held:
        route.continue_()
    page.unroute("**/v1/history?*")
    expect(page.locator(".age")).to_have_count(0)


def test_searches_that_run_once_say_when_and_can_be_repeated(shop: Shop) -> None:
    shop.client.configure("/once/f", history="1h")
    shop.client.put_many([Insert("/once/f", "needle", headers={"order": "123"})] * 2)
    page = shop.open("token.html")
    for path, state in (
        (url("trace", header="order=123"), "finished"),
        (url("history", text="needle"), "2 jobs found"),
    ):
        navigate(page, path)
        expect(page.locator(".age")).to_contain_text(re.compile(r"As of \d\d:\d\d:\d\d"))
        shop.client.modify(deletes=shop.client.claim("/once/f"))
        page.evaluate("document.querySelector('main > *').refresh()")
        expect(page.locator("main")).not_to_contain_text(state)
        page.get_by_role("button", name="Refresh").click()
        expect(page.locator("main")).to_contain_text(state)


def test_revoked_token_leaves_no_data(shop: Shop) -> None:
    shop.client.put("/payroll", "salaries")
    page = shop.browser.new_context().new_page()
    page.goto(f"{shop.node.http_url}/ui/queue.html?name=/payroll")
    page.get_by_label("Token").fill(secret_of("ada"))
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("salaries")
    navigate(page, "queues.html")
    page.evaluate("sessionStorage.setItem('raftq-token', 'revoked')")
    page.evaluate("() => { document.querySelector('main > *').refresh() }")
    expect(page.get_by_role("link", name="Sign in again")).to_be_visible()
    assert not re.search("payroll|Connected", page.locator("body").inner_text())
    page.keyboard.press("Escape")
    expect(page.get_by_role("alert")).to_contain_text("revoked")
    page.evaluate("setTimeout(() => history.back())")
    page.wait_for_url("**/sign-in.html?to=queue.html*")
    assert "salaries" not in page.content()


@pytest.mark.weekly
def test_page_hides_its_data_if_a_renewed_token_is_rejected_too(shop: Shop) -> None:
    page = shop.open("queues.html")
    page.evaluate("sessionStorage.setItem('raftq-token', 'revoked')")
    page.evaluate("() => { document.querySelector('main > *').refresh() }")
    link = page.get_by_role("link", name="Sign in again")
    first = link.get_attribute("href") or ""
    with page.context.expect_page() as opened:
        link.click()
    revoked = {"Authorization": "Bearer revoked"}
    page.route(re.compile("/v1/(?!token)"), lambda route: route.continue_(headers=revoked))
    opened.value.get_by_label("Token").fill(secret_of("ada"))
    opened.value.evaluate("setTimeout(() => document.forms[0].requestSubmit())")
    # Until its next request asks again, the page or the sidebar says that the token is rejected.
    expect(link).not_to_have_attribute("href", first)
    assert not re.search("/shop/mail|Retrying|Connected", page.locator("body").inner_text())


def test_cluster_page_with_a_lost_learner_and_then_without_a_leader(
    shop: Shop, tmp_path: Path
) -> None:
    with ClusterProcess(tmp_path, 2) as cluster, Client(cluster.text_url()) as client:
        leader, follower = cluster.leader(), cluster.follower()
        cluster.join("n3", leader, "--learner")
        until(lambda: cluster.status(leader)["members"][-1]["role"] == "learner", "n3 has joined")
        cluster.kill("n3")
        client.put("/shop/mail", 1)
        page = Shop(cluster[leader], client, shop.browser).open("cluster.html")
        for_leader = page.locator(".head").get_by_role("button", name=re.compile("Transfer|Verify"))
        expect(for_leader).to_have_count(2)
        for_leader.last.click()
        page.get_by_role("dialog").get_by_role("button", name="Verify").click()
        expect(page.locator("rq-toast")).to_contain_text("Incomplete")
        expect(page.locator("rq-toast")).to_contain_text("could not be checked: n3")

        cluster.kill(follower)
        expect(page.locator(".summary")).to_contain_text("knows no leader")
        expect(for_leader).to_have_count(0)
        lag = cluster.status(leader)["members"][-1]["lag"]
        shown = re.compile(rf"learner.*Lag\s*{lag}\b", re.DOTALL)
        expect(page.get_by_role("listitem", name="n3")).to_contain_text(shown)
        assert lag > 0


def test_overview_lists_the_messages_of_a_held_subscription(shop: Shop) -> None:
    topic = "/held/raftq-topics/paid"
    shop.client.subscriptions.add(topic, "/held/receipt", in_code=True)
    shop.client.subscriptions.delete(topic, "/held/receipt")
    shop.client.put(topic, {})
    page = shop.open("")
    problem = page.locator(".problems li", has_text="Its subscription is held")
    expect(problem.locator("p").first).to_have_text(re.compile("/held/receipt: 1 task$"))
    # The message has not failed, and a requeue would not deliver it.
    navigate(page, "failed.html")
    expect(page.locator("main")).to_contain_text("dead-lettered")
    assert topic not in page.locator("main").inner_text()
    (message,) = shop.client.tasks(topic)
    navigate(page, url("task", id=message.id))
    expect(page.get_by_role("button", name="Edit")).to_be_visible()
    expect(page.get_by_role("button", name="Requeue")).to_have_count(0)
