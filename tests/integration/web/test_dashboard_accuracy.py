"""The dashboard's pages show nothing false, in a real browser."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect
from tests.integration.web.scenes import report, start, url
from tests.support.apps.web_shop import Shop, navigate
from tests.support.auth.tokens import secret_of
from tests.support.client.schedules import set_schedule
from tests.support.processes.cluster import until

import raftq
from raftq import Insert

app = raftq.App("/told")
PHONE = {"width": 390, "height": 800}


@app.job(backoff="1ms")
def flaky() -> None:
    if raftq.current_job().attempt < 2:
        raise OSError


@app.workflow
async def order(flow: raftq.AsyncFlow) -> None:
    await flow.child(flaky)
    await flow.receive("go")
    await flow.receive("early")
    await flow.receive("never")


@pytest.fixture
def worker(shop: Shop) -> Iterator[None]:
    with shop.worker(app):
        yield


def record_failures(shop: Shop, queue: str, count: int = 1, key: str = "") -> None:
    shop.client.configure(queue, history="1h")
    value = {"to": "ada.lovelace@customers.example.org", "text": "word " * 30}
    shop.client.put_many([Insert(queue, value, key=key or None)] * count)
    held = shop.client.claim(queue, limit=count)
    shop.client.modify(changes=[it.change(queue=f"{queue}/err", err="OSError: no") for it in held])


@pytest.mark.usefixtures("worker")
def test_timeline_shows_retries_of_child_early_signal_and_who_cancelled(shop: Shop) -> None:
    id_ = start(shop, order, "o", "suspended")
    shop.client.workflows.signal("early", id=id_, by="grace")
    shop.client.workflows.signal("go", id=id_, wait="1m")
    until(lambda: report(shop, id_).status.endswith("never"), "it waits for the last signal")
    shop.client.jobs.cancel(path=order.queue)
    until(lambda: report(shop, id_).state == "cancelled", "it has ended")
    page = shop.open("token.html")
    for name in ("task", "record"):
        navigate(page, url(name, id=id_))
        rows = page.locator("rq-workflow-timeline > ol > li")
        expect(rows.first).to_contain_text("3 attempts")
        expect(rows.first).not_to_contain_text("queued")
        expect(rows.filter(has_text="early")).to_contain_text("from grace")
        expect(page.locator(".summary")).to_contain_text("by ada")


@pytest.mark.usefixtures("worker")
def test_timeline_of_fork_shows_inherited_signal(shop: Shop) -> None:
    id_ = start(shop, order, "forked", "suspended")
    shop.client.workflows.signal("early", id=id_, by="grace")
    shop.client.jobs.cancel(path=order.queue)
    until(lambda: report(shop, id_).state == "cancelled", "it has ended")
    page = shop.open(url("task", id=shop.client.workflows.fork(id_, 1)))
    expect(page.locator("rq-workflow-timeline li", has_text="early")).to_contain_text("from grace")


def test_history_charts_count_no_job_outside_the_search(shop: Shop) -> None:
    record_failures(shop, "/charted/f")
    (record,) = shop.client.history.search("/charted").records
    hour = datetime.fromtimestamp(record.ended // 3_600_000 * 3_600, UTC)
    ended = datetime.fromtimestamp(record.ended // 1_000, UTC)
    page = shop.open("token.html", timezone_id="Asia/Kolkata")

    def search(since: datetime, minutes: int, **more: str) -> str:
        times = (since, since + timedelta(minutes=minutes))
        local = [f"{it.astimezone(ZoneInfo('Asia/Kolkata')):%Y-%m-%dT%H:%M}" for it in times]
        navigate(page, url("history", path="/charted", since=local[0], until=local[1], **more))
        return " ".join(page.locator("main").inner_text().split())

    shown = search(ended + timedelta(minutes=1), 20)
    assert "No jobs found" in shown
    assert "failed 1" not in shown
    assert "No charts" in shown
    shown = search(hour - timedelta(minutes=20), 100)
    assert "failed 1" in shown
    assert re.search(r"charts cover .* from \w+ \d\d:30 to ", shown)
    expect(page.locator(".history-charts text").first).to_contain_text(":30")
    assert f"--since {hour - timedelta(minutes=20):%Y-%m-%dT%H:%M}:00.000Z" in shown
    assert "No charts" in search(hour, 60, group="acme")


def test_queue_page_says_that_its_chart_covers_all_groups(shop: Shop) -> None:
    page = shop.open("queue.html?name=/shop/mail&group=acme")
    expect(page.locator("main")).to_contain_text("cover all groups")


def test_events_page_begins_with_the_newest(shop: Shop) -> None:
    for _ in range(4):
        tasks = shop.client.put_many([Insert("/noise"), Insert("/tail")] * 400)
    page = shop.open("events.html?queue=/tail")
    assert tasks[-1].id in page.locator(".stream li").first.inner_text()


def test_events_of_moves_name_only_the_readable_queue(shop: Shop) -> None:
    for source, target in (("/odd", "/shop/plain"), ("/shop/plain", "/odd")):
        shop.client.modify(changes=[shop.client.put(source, 1).change(queue=target)])
    page = shop.open("events.html?queue=/shop/plain", token="clerk")
    moves = page.locator(".stream li", has_text="moved")
    expect(moves).to_contain_text(["to a queue that you cannot", "from a queue that you cannot"])
    assert shop.errors == []


def test_sign_in_page_explains_token_in_curly_quotes(shop: Shop) -> None:
    page = shop.browser.new_context().new_page()
    page.goto(f"{shop.node.http_url}/ui/sign-in.html")
    page.get_by_label("Token").fill(f"“{secret_of('ada')}”")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("without quotes")


def test_new_token_sees_nothing_that_the_old_one_loaded(shop: Shop) -> None:
    shop.client.put("/secret", "salaries")
    page = shop.browser.new_context().new_page()
    page.goto(f"{shop.node.http_url}/ui/queue.html?name=/secret")
    page.get_by_label("Token").fill(secret_of("ada"))
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("salaries")
    navigate(page, "queues.html")
    page.evaluate("sessionStorage.setItem('raftq-token', 'revoked')")
    with page.context.expect_page() as opened:
        page.get_by_role("link", name="Sign in again").click()
    opened.value.get_by_label("Token").fill(secret_of("clerk"))
    opened.value.evaluate("setTimeout(() => document.forms[0].requestSubmit())")
    expect(page.locator("rq-sidebar")).to_contain_text("clerk")
    expect(page.locator("main")).not_to_contain_text("secret")
    page.go_back()
    expect(page.locator("main")).to_contain_text("Permission denied")
    expect(page.locator("main")).not_to_contain_text("salaries")


def test_times_in_another_offset_than_now_say_so(shop: Shop) -> None:
    set_schedule(shop.client, "/zoned/f", "0 9 1 1,7 *", timezone="America/New_York")
    page = shop.open("schedule.html?queue=/zoned/f", timezone_id="Europe/Berlin")
    times = " ".join(page.locator(".next-times li").all_inner_texts())
    assert {*re.findall(r"(Jan|Jul)[ \d]* 15:00 (\S+)", times)} == {
        ("Jan", "UTC+1"),
        ("Jul", "UTC+2"),
    }
    expect(page.get_by_role("heading", name="Next times")).not_to_contain_text("UTC")


@pytest.mark.parametrize(("path", "claim"), [("cluster.html", "healthy"), ("", "attention")])
def test_page_claims_nothing_about_the_present_without_its_node(
    shop: Shop, path: str, claim: str
) -> None:
    page = shop.open(path)
    page.route("**/v1/**", lambda route: route.abort())
    page.evaluate("document.querySelector('main > *').refresh()")
    page.evaluate("import('/ui/lib/api.js').then(({ node }) => { node.quietMs += 5000 })")
    expect(page.locator(".notices").first).to_contain_text("unreachable")
    expect(page.locator(".summary")).to_contain_text("is unknown")
    expect(page.locator("main")).not_to_contain_text(claim)


def test_workers_page_does_not_call_worker_with_expired_lease_busy(shop: Shop) -> None:
    page = shop.open("workers.html")
    all_ = [{"name": "w", "claimed": [], "lost": [{"at": 1}], "from": []}]
    view = (
        "all => String(document.querySelector('rq-workers').view({ all, unserved: [], ended: [] }))"
    )
    assert "busy" not in page.evaluate(view, all_)


def test_pages_show_bytes_and_durations_exactly(shop: Shop) -> None:
    task = shop.client.put("/raw", b"\xff\0hello")
    shop.client.configure("/raw", min_lease="1500ms", max_lease="1h30m5s")
    page = shop.open("queue.html?name=/raw")
    expect(page.locator("aside .details")).to_contain_text(
        re.compile("1.5 s.*1 h 30 min 5 s", re.DOTALL)
    )
    expect(page.locator("table.tasks")).to_contain_text("/wBoZWxsbw==")
    navigate(page, url("task", id=task.id))
    expect(page.get_by_label("Value")).to_contain_text(
        re.compile("Base64.*/wBoZWxsbw==", re.DOTALL)
    )


def test_schedules_search_ignores_spaces_and_keeps_its_form_if_refused(shop: Shop) -> None:
    page = shop.open("schedules.html")
    page.get_by_label("App or function").fill("/shop ")
    page.keyboard.press("Enter")
    page.wait_for_url("**?path=%2Fshop")
    expect(page.locator("tbody tr")).to_contain_text(["report"])
    for name in ("schedules", "history", "workflows"):
        navigate(page, url(name, group="a b"))
        expect(page.locator("main")).to_contain_text("Invalid filter")
        expect(page.locator("main")).not_to_contain_text("Retrying")
        expect(page.get_by_role("button", name="Search").last).to_be_visible()
        expect(page.locator("main input[value='a b']")).to_be_visible()


def test_function_filter_suggests_the_whole_path(shop: Shop) -> None:
    record_failures(shop, "/hinted/post")
    set_schedule(shop.client, "/hinted/post")
    shop.client.put_many([Insert("/hinted/post", {}, kind="workflow")])
    page = shop.open("token.html")
    for name, field in (("history", "path"), ("schedules", "path"), ("workflows", "workflow")):
        navigate(page, url(name, **{field: "post"}))
        page.locator(".empty").get_by_role("link", name="/hinted/post").click()
        expect(page.locator("main > :not([inert]) tbody tr")).to_contain_text(["post"])


def test_lists_say_which_page_they_show_and_lead_back(shop: Shop) -> None:
    record_failures(shop, "/paged/f", 101)
    page = shop.open("token.html")
    main = page.locator("main > :not([inert])")
    for path in ("queue.html?name=/paged/f&state=failed", "history.html?path=/paged"):
        navigate(page, path)
        for link, number, rows in (("Next", 2, 50), ("Next", 3, 1), ("Previous", 2, 50)):
            main.get_by_role("link", name=f"{link} page").click()
            expect(main.get_by_label("Pages")).to_contain_text(f"Page {number}")
            expect(main.locator("tbody .row-link")).to_have_count(rows)
    expect(page.locator(".summary")).to_contain_text("50 more jobs on page 2")


def test_history_page_fits_a_laptop_and_a_phone(shop: Shop) -> None:
    key = "order-2027-000123"
    record_failures(shop, "/accounting/send_the_monthly_invoice_reminder", key=key)
    page = shop.open(
        url("history", key=key, state="failed"), viewport={"width": 1280, "height": 800}
    )
    widths = "it => [it.clientWidth, it.scrollWidth]"
    assert page.get_by_label("State").bounding_box()["width"] >= 90
    visible, needed = page.get_by_label("Key", exact=True).evaluate(widths)
    assert visible >= needed
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
