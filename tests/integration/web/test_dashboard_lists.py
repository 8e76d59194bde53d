"""The dashboard's charts, lists and links cover what they say, in a real browser."""

import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect
from tests.integration.web.scenes import url
from tests.support.apps.web_shop import Shop, freeze, navigate
from tests.support.client.schedules import set_schedule

from raftq import Insert

KOLKATA = "Asia/Kolkata"
# Draws the node's throughput up to its newest failure, and returns the bar's edges as shares of the chart's width.
NEWEST_BAR = """async queue => {
    const { step_ms: step, end, ...counts } = await (await import('/ui/lib/api.js')).get('/v1/series', { queue })
    const length = counts.failed.findLastIndex(Boolean) + 1
    const cut = ['inserted', 'done', 'failed', 'retried'].map(name => [name, counts[name].slice(0, length)])
    const chart = document.querySelector('rq-chart')
    chart.series = { step, end, ...Object.fromEntries(cut) }
    const { x, width } = chart.querySelector('figure .failed').getBBox()
    return [x / chart.clientWidth, (x + width) / chart.clientWidth]
}"""


def fail(shop: Shop, queue: str, count: int = 1) -> None:
    shop.client.configure(queue, history="1h")
    shop.client.put_many([Insert(queue)] * count)
    held = shop.client.claim(queue, limit=count)
    shop.client.modify(changes=[task.change(queue=f"{queue}/err", err="no") for task in held])


def test_chart_draws_the_newest_failures_inside_its_frame(shop: Shop) -> None:
    fail(shop, "/drawn/f", 60)
    left, right = shop.open("queue.html?name=/drawn/f").evaluate(NEWEST_BAR, "/drawn/f")
    assert 0.8 < left < right <= 1


def test_history_charts_cover_a_search_that_ends_within_a_bar(shop: Shop) -> None:
    fail(shop, "/barred/f", 2)
    newest, _ = shop.client.history.search("/barred").records
    until = datetime.fromtimestamp(newest.ended // 60_000 * 60 + 60, UTC)
    times = {"since": (until - timedelta(days=5)).isoformat(), "until": until.isoformat()}
    page = shop.open(url("history", path="/barred", **times), timezone_id=KOLKATA)
    shown = " ".join(page.locator("main").inner_text().split())
    assert "2 jobs found" in shown
    assert "failed 2" in shown
    times["until"] = datetime.fromtimestamp(newest.ended // 1_000, UTC).isoformat()
    navigate(page, url("history", path="/barred", **times))
    expect(page.locator(".charts-note")).to_contain_text("No charts")


@pytest.mark.weekly
def test_history_link_means_the_same_times_in_every_zone(shop: Shop) -> None:
    page = shop.open("history.html", timezone_id=KOLKATA)
    since = datetime.now(ZoneInfo(KOLKATA)) - timedelta(hours=1)
    page.get_by_label("Since", exact=True).fill(f"{since:%Y-%m-%dT%H:%M}")
    page.locator("main").get_by_role("button", name="Search").click()
    page.wait_for_url(re.compile("since="))
    other = shop.open(page.url.rpartition("/")[2], timezone_id="UTC")
    assert (
        other.get_by_label("Since", exact=True).input_value()
        == f"{since.astimezone(UTC):%Y-%m-%dT%H:%M}"
    )


@pytest.mark.weekly
def test_pager_leads_back_beyond_the_cursors_in_the_url(shop: Shop) -> None:
    fail(shop, "/paged/f", 101)
    page = shop.open(url("history", path="/paged"))
    pager = page.locator("main > :not([inert])").get_by_label("Pages")
    for number in (2, 3):
        pager.get_by_role("link", name="Next page").click()
        expect(pager).to_contain_text(f"Page {number}")
    navigate(page, re.sub(r"&earlier=[^&]*", "", page.url))  # as after 19 steps back
    assert "Previous page" in pager.inner_text()
    pager.get_by_role("link", name="Previous page").click()
    expect(page.locator(".summary")).to_contain_text("50 more jobs on page 2")


def test_queues_page_names_queue_that_has_outgrown_its_rows(shop: Shop) -> None:
    shop.client.put_many(Insert(f"/many/{n}") for n in range(51))
    page = shop.open("queues.html")
    expect(page.get_by_role("button", name="Sort again")).to_have_count(0)
    shop.client.put_many([Insert("/many/new")] * 9)
    page.evaluate("document.querySelector('main > *').refresh()")
    expect(page.get_by_role("search")).to_contain_text("/many/new")
    page.get_by_role("button", name="Sort again").click()
    expect(page.locator("tbody tr").first).to_contain_text("/many/new")
    expect(page.get_by_role("button", name="Sort again")).to_have_count(0)


def test_deleting_paused_schedule_in_code_says_that_the_pause_is_lost(shop: Shop) -> None:
    set_schedule(shop.client, "/coded/f")
    page = shop.open("schedule.html?queue=/coded/f")
    freeze(page)
    shop.client.schedules.pause("/coded/f", "")
    dialog = page.get_by_role("dialog")
    page.get_by_role("button", name="Delete").click()
    dialog.get_by_role("button", name="Delete").click()
    expect(dialog).to_contain_text("has changed since the page showed it")
    page.reload()
    page.get_by_role("button", name="Delete").click()
    expect(dialog).to_contain_text("Its pause is lost")


@pytest.mark.weekly
def test_workflows_counts_those_whose_function_no_worker_has_declared(shop: Shop) -> None:
    shop.client.put_many([Insert("/undeclared/order", {}, kind="workflow")])
    page = shop.open("workflows.html")
    expect(page.locator("tbody tr", has_text="/undeclared/")).to_be_visible()
    assert "found." in page.locator(".summary").inner_text()
