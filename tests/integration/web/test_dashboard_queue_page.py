"""A queue's page and the failed tasks show all that the node knows, and their actions affect what they name."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Locator, Page, expect
from tests.support.apps.web_shop import Shop, navigate

from raftq import Insert


@pytest.fixture(scope="module")
def page(shop: Shop) -> Iterator[Page]:
    page = shop.open("queue.html?name=/shop/mail", viewport={"width": 1280, "height": 800})
    yield page
    page.context.close()


@pytest.fixture(autouse=True)
def _close_pages(shop: Shop, page: Page) -> Iterator[None]:
    """Keep the module's page open."""
    yield
    page.keyboard.press("Escape")
    assert [error for error in shop.errors_but_not_found() if "status of 4" not in error] == []


def press(page: Page, button: str) -> Locator:
    page.locator("main").get_by_role("button", name=button, exact=True).click()
    return page.get_by_role("dialog")


def confirm(page: Page, outcome: str) -> None:
    # An earlier test's toast can have the same text.
    page.locator("rq-toast").evaluate_all("toasts => toasts.forEach((toast) => toast.remove())")
    page.get_by_role("dialog").locator(".primary").click()
    expect(page.locator("rq-toast").last).to_contain_text(outcome)


def test_failed_page_selects_only_the_tasks_of_a_row(shop: Shop, page: Page) -> None:
    shop.failed_task("/mute/f", err="")
    shop.failed_task("/mute/f", err="Loud")
    for task in shop.client.put_many([Insert("/mute/a", 1), Insert("/mute/b", 1)]):
        shop.client.modify(changes=[task.change(queue="/mute/dead", err="Shared")])
    navigate(page, "failed.html")
    expect(page.locator(".summary")).to_contain_text("5 tasks dead-lettered")
    expect(page.get_by_role("navigation").get_by_role("link", name="Failed")).to_contain_text("5")
    page.get_by_role("link", name="(no message)").click()
    expect(page.locator("main")).to_contain_text("1 of 1.")
    navigate(page, "failed.html")
    page.get_by_label("Select (no message)").check()
    page.get_by_role("row", name="/mute/b").get_by_role("checkbox").check()
    press(page, "Requeue")
    confirm(page, "2 tasks requeued")
    left = {(row.origin, row.error) for row in shop.client.diagnostics.failures("/mute")}
    assert left == {("/mute/f", "Loud"), ("/mute/a", "Shared")}


def test_requeue_applies_the_filter_of_the_queue_page(shop: Shop, page: Page) -> None:
    _, done, _ = [shop.failed_task("/sift/f", err) for err in ("Disk", "Disk", "Host")]
    shop.client.put_many([Insert("/sift/f", 1, group="acme")])  # so that the page has a filter
    navigate(page, "queue.html?name=/sift/f&state=failed")
    page.get_by_role("searchbox").fill("Disk")
    expect(press(page, "Requeue 2 shown")).to_contain_text("only to the tasks that are shown")
    shop.client.modify(changes=[done.change(queue="/sift/f/done/gc=0", delay="1h", err="")])
    page.get_by_role("dialog").locator(".primary").click()
    expect(page.get_by_role("alert")).to_contain_text("changed from 2 to 1")
    confirm(page, "1 task requeued")
    assert [task.err for task in shop.client.tasks("/sift/f/err")] == ["Host"]


def test_requeue_applies_a_filter_within_a_group(shop: Shop, page: Page) -> None:
    shop.client.put_many(Insert("/both/f/err", 1, err="Disk", group=group) for group in "ab")
    navigate(page, "queue.html?name=/both/f&state=failed&group=a")
    page.get_by_role("searchbox").fill("Disk")
    expect(press(page, "Requeue 1 shown")).to_contain_text("only to the group a")
    confirm(page, "1 task requeued")
    assert [task.group for task in shop.client.tasks("/both/f/err")] == ["b"]


def test_rollout_names_a_pause_and_follows_a_handover(shop: Shop, page: Page) -> None:
    client = shop.client
    tasks = client.put_many([Insert("/mix/f", 1)] * 12)
    client.modify(changes=[task.change(queue="/mix/f/err", err="no") for task in tasks])
    client.configure("/mix/*", paused=True)
    navigate(page, "queue.html?name=/mix/f&state=failed")
    expect(press(page, "Requeue 12")).to_contain_text("/mix/f is paused")
    confirm(page, "0 of 10 completed, and the queue /mix/f is paused")
    client.configure("/mix/*", paused=None)
    first = client.claim("/mix/f", limit=10)
    client.modify(changes=[task.change(queue="/mix/next") for task in first])
    expect(page.locator("rq-toast").last).to_contain_text("12 tasks requeued")


def test_dialogs_name_all_queues_of_a_pattern(shop: Shop, page: Page) -> None:
    shop.client.put_many([Insert("/star*", 1), Insert("/starfish", 1)])
    navigate(page, "queue.html?name=/star*")
    for button, outcome in (("Pause", "paused"), ("Resume", "resumed"), ("Settings", "No setting")):
        expect(press(page, button)).to_contain_text("Those with tasks: /star*, /starfish.")
        confirm(page, outcome)


@pytest.mark.parametrize("scope", ["limit", "queue"])
def test_snooze_can_be_ended_or_turned_into_a_pause(shop: Shop, page: Page, scope) -> None:
    client, limit, queue = shop.client, f"/nap-{scope}/limit", f"/nap-{scope}/queue"
    client.configure(limit, shared=True, max_running=5)
    client.configure(queue, uses=limit)
    client.put_many([Insert(queue, 1)] * 2)
    (task,) = client.claim(queue)
    client.modify(changes=[task.change(delay="1h", snooze=scope)])
    navigate(page, f"queue.html?name=/nap-{scope}/{scope}")
    expect(page.get_by_role("button", name="Resume")).to_be_visible()
    expect(press(page, "Pause")).to_contain_text(queue)
    confirm(page, "paused")
    expect(page.get_by_role("button", name="Pause")).to_have_count(0)


def test_settings_keep_save_in_view_and_word_a_refusal(page: Page) -> None:
    navigate(page, "queue.html?name=/empty")
    expect(page.get_by_label("Timings and settings")).to_contain_text("Order random")
    dialog = press(page, "Settings")
    expect(dialog.get_by_role("button", name="Save")).to_be_in_viewport(ratio=1)
    dialog.get_by_label("Min lease").fill("0")
    dialog.get_by_role("button", name="Save").click()
    expect(dialog.get_by_role("alert")).to_have_text("Refused. Min lease: must be at least 1 ms.")


def test_queue_page_shows_retry_policy_progress_and_debt(shop: Shop, page: Page) -> None:
    client = shop.client
    client.configure("/ai/tokens", shared=True, unit="tokens", rate="1000/h")
    client.configure("/ai/llm", shared=True, budgets=["/ai/tokens"])
    client.configure("/ai/ask", uses="/ai/llm", attempts=5)
    client.put_many([Insert("/ai/ask", {}, cost={"tokens": 5_000})])
    client.renew(client.claim("/ai/ask"), lease="10m", progress={"page": 3})
    navigate(page, "queue.html?name=/ai/ask&state=running")
    expect(page.locator("td.fill")).to_have_text("{}Progress: page=3")
    aside = page.get_by_label("Timings and settings")
    expect(aside).to_contain_text("Retry policy: attempts 5 and backoff 1s")
    expect(aside).to_contain_text("/ai/tokens: 1,000 tokens/h")
    expect(aside).to_contain_text("owed, which is repaid in")
