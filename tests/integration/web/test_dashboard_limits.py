"""Shared limits, topics and the search by header in the dashboard, in a real browser."""

import pytest
from playwright.sync_api import expect
from tests.support.apps.web_shop import HOSTILE, Shop

from raftq import Insert

pytestmark = pytest.mark.weekly


def test_limit_page_explains_pauses_and_resumes_limit(shop: Shop) -> None:
    shop.client.configure("/shop/partner", shared=True, max_running=1)
    shop.client.put_many([Insert("/shop/labels", {})] * 3)
    page = shop.open("queue.html?name=/shop/labels")
    page.get_by_role("button", name="Settings").click()
    page.get_by_label("Uses").fill("/shop/partner")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("link", name="/shop/partner")).to_be_visible()
    shop.client.claim("/shop/labels", lease="10m")
    bound = "the shared limit /shop/partner has reached its max_running of 1"
    expect(page.locator(".summary")).to_contain_text(bound)
    page.get_by_role("link", name="/shop/partner").click()
    expect(page.locator(".summary")).to_contain_text("1 running, 2 waiting")
    page.get_by_role("button", name="Pause").click()
    page.get_by_role("dialog").get_by_role("button", name="Pause").click()
    expect(page.locator(".bottlenecks")).to_contain_text("/shop/partner is paused")
    page.get_by_role("button", name="Resume").click()
    expect(page.locator(".summary")).to_contain_text(bound)
    assert shop.errors == []


def test_limit_page_resumes_own_tasks_that_a_pattern_has_paused(shop: Shop) -> None:
    shop.client.configure("/shop/held/limit", shared=True, max_running=1)
    shop.client.put("/shop/held/limit", {})
    shop.client.configure("/shop/held/*", paused=True)
    page = shop.open("queue.html?name=/shop/held/limit")
    page.get_by_role("button", name="Resume").click()
    expect(page.get_by_role("button", name="Pause")).to_be_visible()
    assert shop.client.claim("/shop/held/limit", lease="10m")
    assert shop.errors == []


def test_search_finds_jobs_by_exact_header_and_says_if_it_is_cut(shop: Shop) -> None:
    orders = [HOSTILE, f"{HOSTILE}4", *["1"] * 201]
    shop.client.put_many([Insert("/shop/pack", {}, headers={"order": it}) for it in orders])
    page = shop.open("queues.html")
    page.keyboard.press("/")
    page.get_by_role("combobox").fill(f"order={HOSTILE}")
    page.keyboard.press("Enter")
    expect(page.locator(".summary")).to_contain_text("1 job found.")
    page.get_by_label("Header, as").fill("order=1")
    page.keyboard.press("Enter")
    expect(page.locator(".summary")).to_contain_text("200 jobs found, but the search was cut short")
    assert shop.errors == []


def test_topics_page_lists_subscribers_and_messages_without_one(shop: Shop) -> None:
    shop.client.subscriptions.add("/shop/raftq-topics/paid", "/shop/points")
    shop.client.put("/shop/raftq-topics/lost", {})
    page = shop.open("topics.html")
    expect(page.get_by_role("row", name="paid")).to_contain_text("/shop/points")
    page.get_by_role("row", name="lost").get_by_role("link", name="1", exact=True).click()
    expect(page.locator(".summary")).to_contain_text("1 job found")
    assert shop.errors == []


def test_budget_page_shows_use_and_debtor_and_limit_page_edits_budgets(shop: Shop) -> None:
    for name in ("/shop/tokens", "/shop/plan"):
        shop.client.configure(name, shared=True, unit="tokens", rate="1000/h")
    shop.client.configure("/shop/llm", shared=True, budgets=["/shop/tokens"])
    shop.client.configure("/shop/ask", uses="/shop/llm")
    shop.client.put_many([Insert("/shop/ask", {}, group="<b>acme", cost={"tokens": 900})] * 2)
    shop.client.claim("/shop/ask", lease="10m")
    page = shop.open("queues.html")
    page.locator(".row-link", has_text="/shop/tokens").click()
    expect(page.locator(".summary")).to_contain_text("Budget: 1,000 tokens/h")
    expect(page.locator(".summary")).to_contain_text("of the group <b>acme")
    expect(page.get_by_role("button", name="Pause")).to_have_count(0)
    page.locator(".row-link", has_text="/shop/llm").click()
    expect(page.locator(".summary")).to_contain_text("Shared limit")
    page.get_by_role("button", name="Settings").click()
    page.get_by_label("Budgets").fill("/shop/tokens, /shop/plan")
    page.get_by_role("button", name="Save").click()
    expect(page.locator("tr", has_text="/shop/plan")).to_contain_text("available")
    assert shop.errors == []
