"""What an action of the dashboard sends is what the operator has seen and typed, in a real browser."""

import subprocess
from collections.abc import Iterator

import pytest
from msgspec import Raw
from playwright.sync_api import Page, Route, expect
from tests.integration.web.scenes import app, job, payout, quote, refund, report, ship, start
from tests.support.apps.web_shop import Shop, freeze, navigate
from tests.support.client.schedules import set_schedule
from tests.support.processes.cluster import until

from raftq import Insert


@pytest.fixture(scope="module", autouse=True)
def _worker(shop: Shop) -> Iterator[None]:
    with shop.worker(app):
        yield


def awaiting_amount(shop: Shop, key: str) -> str:
    id_ = start(shop, payout, key, "suspended")
    until(lambda: report(shop, id_).status.endswith("amount"), "the children have finished")
    return id_


def confirm(page: Page) -> None:
    page.locator("dialog .primary").click()


def test_signal_dialog_presets_no_answer_and_sends_none_after_an_unread_one(shop: Shop) -> None:
    id_ = start(shop, refund, "two-tabs", "suspended")
    page = shop.open(f"task.html?id={id_}")
    page.get_by_role("button", name="Send approved").press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("small refund")
    expect(page.locator("dialog :checked")).to_have_count(0)
    page.keyboard.press("Enter")
    shop.client.configure(refund.queue, paused=True)
    shop.client.workflows.signal("approved", False, id=id_, by="grace")
    page.get_by_label("Yes").check()
    confirm(page)
    expect(page.get_by_role("alert")).to_contain_text("grace has already sent approved")
    shop.client.configure(refund.queue, paused=None)
    assert [it.value for it in report(shop, id_).signals] == [False]


def test_signal_dialog_sends_all_digits_of_a_decimal(shop: Shop) -> None:
    amount = "1234567890123456.78"
    id_ = awaiting_amount(shop, "digits")
    page = shop.open(f"task.html?id={id_}")
    page.get_by_role("button", name="Send amount").click()
    page.get_by_label("Value (JSON)").fill(amount)
    confirm(page)
    expect(page.get_by_label("Result")).to_contain_text(f"paid {amount}")
    expect(page.locator("table.signals")).to_contain_text(amount)


def test_signal_toast_shows_all_digits_of_a_reply(shop: Shop) -> None:
    page = shop.open(f"task.html?id={start(shop, quote, 'reply', 'suspended')}")
    page.get_by_role("button", name="Send double").click()
    page.get_by_label("Value (JSON)").fill("12345678901234567")
    confirm(page)
    expect(page.get_by_role("status").last).to_contain_text("has replied 24691357802469134")


@pytest.mark.parametrize("noticed_by", ["page", "node"])
def test_workflow_that_needs_a_fork_refuses_signal_and_counts_repeated_work(
    shop: Shop, noticed_by: str
) -> None:
    id_ = awaiting_amount(shop, noticed_by)
    page = shop.open(f"task.html?id={id_}")
    page.get_by_role("button", name="Send amount").click()
    page.get_by_label("Value (JSON)").fill("5")

    def fail() -> None:
        shop.client.workflows.signal("amount", -1, id=id_)
        until(lambda: report(shop, id_).state == "failed", "the workflow has failed")

    def fail_after_the_check(route: Route) -> None:
        fail()
        route.continue_(
            post_data=route.request.post_data_json | {"version": report(shop, id_).version}
        )

    fail() if noticed_by == "page" else page.route("**/signal", fail_after_the_check)
    confirm(page)
    expect(page.get_by_role("alert")).to_contain_text(
        "Refused. The workflow has failed, and needs a fork. Fork it"
    )
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Fork").click()
    page.get_by_label("From step").select_option("1")
    expect(page.get_by_role("dialog")).to_contain_text("1 step and 2 children that have finished")


def test_values_keep_their_digits_and_the_order_of_their_keys(shop: Shop) -> None:
    text = '{"10":1234567890123456.78,"9":{"b":1.0,"2":"a, \\"3\\": b"}}'
    task = shop.client.put("/exact/json", Raw(text.encode()))
    page = shop.open(f"task.html?id={task.id}")
    assert "".join(page.locator(".call").inner_text().split()) == text.replace(" ", "")
    page.get_by_role("button", name="Edit").click()
    confirm(page)
    expect(page.get_by_role("status").last).to_contain_text("updated")
    assert bytes(shop.client.task(task.id).value_json).decode() == text

    page.evaluate("delete JSON.rawJSON")  # what is typed is not parsed and written again
    navigate(page, "queue.html?name=/exact/typed")
    page.get_by_role("button", name="Add task").click()
    page.get_by_label("Value (JSON)").fill(text)
    confirm(page)
    expect(page.get_by_role("status").last).to_contain_text("added")
    assert bytes(shop.client.tasks("/exact/typed")[0].value_json).decode() == text


def test_settings_dialog_names_invalid_field_and_keeps_concurrent_change(shop: Shop) -> None:
    shop.client.configure("/tuned", rate="1/s")
    page = shop.open("queue.html?name=/tuned")
    page.get_by_role("button", name="Settings").click()
    shop.client.configure("/tuned", rate="5/s")
    for label, text in (("Max running", "0"), ("Max running", "2.5"), ("Rate per group", "fast")):
        page.get_by_label(label, exact=True).fill(text)
        confirm(page)
        expect(page.get_by_role("alert")).to_contain_text(f"{label}: ")
        expect(page.get_by_role("alert")).to_be_in_viewport()
        page.get_by_label(label, exact=True).fill("")
    page.get_by_label("Max running", exact=True).fill("3")
    confirm(page)
    expect(page.get_by_role("status").last).to_contain_text("saved")
    (row,) = [it for it in shop.client.settings() if it.pattern == "/tuned"]
    assert (row.max_running, row.rate) == (3, "5/s")


def test_shell_quote_keeps_every_character(shop: Shop) -> None:
    text = "it's\t$HOME\n\x1b[2J\x85 é"
    script = "text => import('/ui/lib/format.js').then((it) => it.shellQuote(text))"
    quoted = shop.open("token.html").evaluate(script, text)
    assert quoted.isprintable()
    assert subprocess.check_output(["bash", "-c", f"printf %s {quoted}"]).decode() == text


def test_record_of_failed_workflow_leads_to_requeue_instead_of_rerun(shop: Shop) -> None:
    id_ = start(shop, ship, "lost", "failed", name="lost")
    page = shop.open(f"record.html?id={id_}")
    expect(page.get_by_role("button", name="Rerun")).to_have_count(0)
    page.get_by_role("link", name="requeue or fork").click()
    expect(page.locator(".head button")).to_have_text(["Requeue", "Fork", "Cancel"])


def test_record_with_truncated_arguments_offers_no_rerun(shop: Shop) -> None:
    shop.client.configure("/long/f", history="1h")
    task = shop.client.put("/long/f", "x" * 20_000)
    shop.client.delete(*shop.client.claim("/long/f"))
    page = shop.open(f"record.html?id={task.id}")
    expect(page.get_by_role("button", name="Rerun")).to_have_count(0)
    expect(page.locator("main")).to_contain_text("not recorded in full")
    navigate(page, f"record.html?id={task.id}&at=1-1")  # and no other record stands in for one
    expect(page.locator("h1")).to_have_text("No record")


def test_failed_page_drops_hidden_errors_from_the_selection(shop: Shop) -> None:
    for error in ("Shown", "Hidden"):
        shop.failed_task("/picked/f", error)
    page = shop.open("failed.html")
    for error in ("Shown", "Hidden"):
        page.get_by_label(f"Select {error}").check()
    page.get_by_label("Error or queue").fill("shown")
    page.get_by_role("button", name="Delete").click()
    expect(page.get_by_role("dialog")).to_contain_text("Delete 1 task?")


def test_bulk_action_says_why_it_cannot_count(shop: Shop) -> None:
    page = shop.open("queue.html?name=/shop/charge&state=failed")
    freeze(page)
    problem = {"code": "unavailable", "detail": "there is no leader", "retryable": True}
    page.route("**/v1/time", lambda route: route.fulfill(status=503, json=problem))
    page.get_by_role("button", name="Requeue").click()
    expect(page.get_by_role("status").last).to_contain_text("There is no leader")


def test_bulk_action_does_not_miscount_after_a_lost_response(shop: Shop) -> None:
    job(shop, "lossy", "failed")
    page = shop.open("queue.html?name=/lossy/f&state=failed")
    page.get_by_role("button", name="Requeue").click()
    lost = []

    def lose_first_write(route) -> None:
        if lost or "dry_run" in route.request.post_data:
            route.continue_()
        else:
            lost.append(route.fetch())
            route.fulfill(status=502, body="<h1>Bad Gateway</h1>", content_type="text/html")

    expect(page.get_by_role("dialog")).to_be_visible()
    page.route("**/v1/requeue", lose_first_write)
    confirm(page)
    expect(page.get_by_role("status").last).to_contain_text("Outcome unknown")


def begin_rollout(shop: Shop, name: str, kind: str) -> Page:
    queue = f"/{name}/f"
    tasks = shop.client.put_many([Insert(queue, 1, kind=kind)] * 15)
    shop.client.modify(changes=[it.change(queue=f"{queue}/err", err="no") for it in tasks])
    page = shop.open(f"queue.html?name={queue}&state=failed")
    page.get_by_role("button", name="Requeue 15").click()
    confirm(page)
    expect(page.get_by_text("0 of 10 completed")).to_be_visible()
    return page


@pytest.mark.parametrize("how", ["cancel", "delete"])
def test_rollout_keeps_the_rest_if_the_first_ten_never_ran(shop: Shop, how: str) -> None:
    page = begin_rollout(shop, how, "job")
    first = shop.client.tasks(f"/{how}/f")
    shop.client.delete(*first) if how == "delete" else shop.client.jobs.cancel(path=f"/{how}")
    expect(page.get_by_role("status").last).to_contain_text("the rest were not requeued")
    assert len(shop.client.tasks(f"/{how}/f/err")) == 5


def test_rollout_calls_outcome_unknown_if_the_events_are_gone(shop: Shop) -> None:
    page = begin_rollout(shop, "evicted", "job")
    page.route("**/v1/tasks/*/events", lambda route: route.fulfill(json={"events": [], "since": 0}))
    shop.client.delete(*shop.client.claim("/evicted/f", limit=10))
    expect(page.get_by_role("status").last).to_contain_text(
        "10 of 10 ended with an unknown outcome: the rest were not requeued"
    )
    assert len(shop.client.tasks("/evicted/f/err")) == 5


def test_rollout_stays_visible_beside_other_actions_and_reports_retries(shop: Shop) -> None:
    set_schedule(shop.client, "/other/f")
    page = begin_rollout(shop, "busy", "job")
    for task in shop.client.claim("/busy/f", limit=3):
        shop.client.retry(task, delay="1h", err="again")
    navigate(page, "schedules.html?path=/other")
    page.get_by_role("button", name="Trigger").click()
    expect(page.get_by_role("status").last).to_contain_text("enqueued")
    rollout = page.get_by_role("status").first
    expect(rollout).to_contain_text("3 of 10 failed and will be retried")
    rollout.get_by_role("button", name="Stop").click()
    expect(rollout).to_contain_text("10 tasks requeued")
    page.get_by_role("button", name="Pause").click()
    expect(page.get_by_role("status")).to_contain_text(["Stopped", "paused"])
    rollout.get_by_role("button", name="Close").click()
    expect(page.get_by_role("status")).to_have_count(1)
    assert len(shop.client.tasks("/busy/f/err")) == 5
