"""The dashboard's search and filters, in a real browser: an exact name beats a partial one."""

import pytest
from playwright.sync_api import Locator, Page, expect
from tests.integration.web.scenes import url
from tests.support.apps.web_shop import Shop, navigate
from tests.support.client.schedules import set_schedule

from raftq import Insert


@pytest.fixture(scope="module")
def exact_id(shop: Shop) -> str:
    """Return the id of the workflow ``order-17``. More than a page of newer keys begin with that."""
    (task,) = shop.client.put_many(
        [Insert("/sale/order", {}, key="order-17", group="acme", kind="workflow")]
    )
    shop.client.put_many(
        Insert("/sale/order", {}, key=f"order-17{n}", kind="workflow") for n in range(51)
    )
    return task.id


def search(page: Page, text: str) -> Locator:
    """Type into the search, and return its results once they are complete."""
    if not page.get_by_role("dialog").count():
        page.keyboard.press("/")
    page.get_by_role("dialog").get_by_role("combobox").fill(text)
    expect(page.get_by_role("dialog").get_by_role("status")).not_to_contain_text("Searching")
    return page.get_by_role("dialog").get_by_role("option")


def test_search_opens_exact_key_and_never_preselects_a_longer_one(
    shop: Shop, exact_id: str
) -> None:
    page = shop.open("token.html")
    results = search(page, "order-1")
    expect(results.first).to_contain_text("Search the job history")
    expect(page.get_by_role("dialog").get_by_role("status")).to_contain_text("more results")
    expect(results.last).to_contain_text("All workflows whose key starts with order-1")
    page.keyboard.type("7\n")  # Enter comes before the node's answer
    page.wait_for_url(f"**/task.html?id={exact_id}")
    assert shop.errors == []


@pytest.mark.usefixtures("exact_id")
def test_search_finds_limits_budgets_topics_schedules_and_workflows_of_group(shop: Shop) -> None:
    shop.client.configure("/sale/partner", shared=True, max_running=1)
    shop.client.configure("/sale/tokens", shared=True, unit="tokens", rate="1000/h")
    shop.client.subscriptions.add("/sale/raftq-topics/paid", "/sale/points")
    set_schedule(shop.client, "/sale/sync", key="nightly")
    shop.client.put_many(Insert(f"/a{n}/sale/partner") for n in range(13))
    page = shop.open("token.html")
    for text, first in (
        ("/sale/partner", "/sale/partner shared limit"),
        ("tokens", "/sale/tokens budget"),
        ("paid", "/sale/raftq-topics/paid topic"),
        ("nightly", "/sale/sync schedule nightly"),
        ("acme", "All workflows of the group acme"),
    ):
        expect(search(page, text).first).to_have_text(first)
        status = page.get_by_role("dialog").get_by_role("status").inner_text()
        assert ("more results" in status) == (text == "/sale/partner")
    expect(page.get_by_role("option").nth(1)).to_contain_text("order-17")
    assert shop.errors == []


@pytest.mark.weekly
def test_search_says_that_results_may_be_missing_without_an_answer(shop: Shop) -> None:
    page = shop.open("token.html")
    page.route("**/v1/workflows?*", lambda route: route.abort())
    search(page, "order-17")
    expect(page.get_by_role("dialog").get_by_role("status")).to_contain_text("may be missing")


@pytest.mark.usefixtures("exact_id")
def test_filters_put_the_exact_name_first(shop: Shop) -> None:
    shop.client.put_many([Insert("/pick/f")] + [Insert("/pick/f2")] * 2)
    for queue in ("/pick/f", "/pick/f2", "/pick/f2"):
        shop.failed_task(queue)
    page = shop.open(url("workflows", key_prefix="order-17"))
    keys = page.locator(".workflows .id")
    expect(keys.first).to_have_text("order-17")
    navigate(page, url("history", text="order-17"))
    expect(keys.first).to_have_text("order-17")
    navigate(page, url("history", key="order-17"))
    expect(keys).to_have_text(["order-17"])
    page.route(lambda address: "exact_key" in address, lambda route: route.abort())  # as in 0.2.0
    navigate(page, url("history", key="order-171"))
    expect(keys).to_have_text(["order-171"])
    shop.client.put_many(Insert("/keyed/f", key=f"k-1{n}") for n in [*range(51), ""])
    navigate(page, url("queue", name="/keyed/f"))
    page.locator("main").get_by_role("searchbox").fill("k-1")
    page.evaluate("document.querySelector('main > *').refresh()")
    expect(page.locator("table.tasks .note .id").first).to_have_text("k-1")
    for name in ("queues", "failed"):
        navigate(page, url(name))
        page.locator("main").get_by_role("searchbox").fill("/pick/f")
        rows = page.locator("table").first.locator("tbody tr")
        expect(rows).to_have_count(2)
        expect(rows.first).not_to_contain_text("/pick/f2")


def test_events_page_shows_only_its_queue_and_says_if_nothing_matches(shop: Shop) -> None:
    shop.client.put("/seen/plain", 1)
    shop.client.put("/seen/plain/err", 1)
    shop.client.put("/seen/plain2", 1)
    page = shop.open("events.html?queue=/seen/plain")
    queues = page.locator(".stream li a:not(.id)")
    assert queues.all_inner_texts() == ["/seen/plain/err", "/seen/plain"]
    expect(page.locator("rq-command")).to_contain_text("raftq tail --exact=/seen/plain ")
    navigate(page, "events.html")
    page.get_by_label("Filter events").fill("/seen/plain")
    expect(queues).to_have_text(["/seen/plain"])
    page.get_by_label("Filter events").fill("cursor")  # the name of a field
    expect(page.locator(".empty")).to_contain_text("No event matches")
    expect(page.locator(".empty")).to_be_in_viewport(ratio=1)
