"""What the dashboard says about a backlog, and how it lists one."""

import re

import pytest
from playwright.sync_api import Page, expect
from tests.support.apps.web_shop import Shop

from raftq import Insert


def expect_values(page: Page, values: range) -> None:
    expect(page.locator(".tasks td.fill code")).to_have_text(list(map(str, values)))


@pytest.mark.parametrize("group", ["", "shop-1"])
def test_queue_page_leads_through_all_tasks(shop: Shop, group: str) -> None:
    queue = f"/pages/of{group}"
    shop.client.put_many(Insert(queue, number, group=group) for number in range(110))
    page = shop.open(f"queue.html?name={queue}&group={group}")
    next_page = page.get_by_role("link", name="Next page")
    expect_values(page, range(50))
    next_page.click()
    expect_values(page, range(50, 100))
    next_page.click()
    expect_values(page, range(100, 110))
    expect(next_page).to_have_count(0)
    page.get_by_role("link", name="First page").click()
    expect_values(page, range(50))
    page.context.close()
    assert shop.errors == []


def test_long_queue_is_sorted_only_on_request(shop: Shop) -> None:
    shop.client.put_many(Insert("/pages/long", number) for number in range(10_001))
    page = shop.open("queue.html?name=/pages/long")
    page.get_by_role("link", name="All tasks, oldest first").click()
    page.get_by_role("link", name="Next page").click()
    expect_values(page, range(50, 100))
    page.context.close()
    assert shop.errors == []


def test_backlog_is_growing_only_while_more_tasks_wait(shop: Shop) -> None:
    shop.client.put("/batch", 1)
    page = shop.open("queue.html?name=/batch")
    get = "(path) => import('/ui/lib/api.js').then(({ get }) => get(...path))"
    series = page.evaluate(get, ["/v1/series", {"queue": "/batch"}])
    series["inserted"][-2] = 600
    counts = page.evaluate(get, ["/v1/job-counts", {"exact": "/batch"}])
    (function,) = counts["functions"]
    function["waiting"], step = 600, 1

    def next_counts() -> object:
        function["waiting"] += step
        function["queue"]["claimable"] = function["waiting"]
        return counts

    page.route("**/v1/series?*", lambda route: route.fulfill(json=series))
    page.route("**/v1/job-counts?exact=*", lambda route: route.fulfill(json=next_counts()))
    summary = page.locator(".summary")
    shop.client.put("/other", 1)  # any event makes the page refresh
    expect(summary).to_contain_text("Backlog is growing: 600 inserted")
    step = -1
    shop.client.put("/other", 2)
    expect(summary).not_to_contain_text("growing")
    page.context.close()
    assert shop.errors == []


def test_overview_names_queue_of_oldest_task(shop: Shop) -> None:
    shop.client.put("/any", 1)
    waiting = [queue for queue in shop.client.queues() if queue.claimable]
    oldest = min(waiting, key=lambda queue: queue.claimable_since or 0)
    page = shop.open("")
    expect(page.locator(".summary")).to_contain_text(f"The oldest, in {oldest.name}, has waited")
    page.context.close()
    assert shop.errors == []


def test_failed_page_shows_first_and_last_seen_as_ages(shop: Shop) -> None:
    page = shop.open("failed.html")
    expect(page.locator(".groups td.n.wide")).to_have_text([re.compile("ago$|just now")] * 2)
    page.context.close()
    assert shop.errors == []
