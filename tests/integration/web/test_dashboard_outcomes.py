"""What the dashboard says about subscribers, attempts and ended tasks, in a real browser."""

from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from playwright.sync_api import Page, expect
from tests.integration.web.scenes import report, start, url
from tests.support.apps.web_shop import HOSTILE, Shop, navigate
from tests.support.auth.tokens import secret_of
from tests.support.client.raftq_command import invoke
from tests.support.processes.cluster import until

import raftq
from raftq import Insert
from raftq.cli.invocation import open_client

PAID = "/market/raftq-topics/order_paid_and_confirmed_by_the_bank"
MAIL, POINTS, HELD = "/mail/send_receipt_to_the_customer", "/loyalty/points", "/old/audit"
app = raftq.App("/tries")
snoozes = [raftq.Snooze("1ms")] * 2


async def charge() -> None:
    attempt = raftq.current_step().attempt
    if attempt < 2:
        raise raftq.RetryError("the bank is down", delay="1ms")


async def ship() -> None:
    raise raftq.RetryError("no van", delay="1h" if raftq.current_step().attempt else "1ms")


@app.job
def pack() -> None: ...


@app.job
def poll() -> None:
    if snoozes:
        raise snoozes.pop()


@app.workflow
async def order(flow: raftq.AsyncFlow) -> None:
    await flow.step(charge)
    await flow.child(pack)
    await flow.child(poll)
    await flow.step(ship)


@pytest.fixture(autouse=True)
def _close_pages(shop: Shop) -> Iterator[None]:
    """Keep them open instead, because loading the dashboard takes as long as a test."""
    yield
    assert shop.errors_but_not_found() == []


@pytest.fixture(scope="module")
def page(shop: Shop) -> Page:
    return shop.open("token.html", viewport={"width": 390, "height": 800})


@pytest.fixture(scope="module")
def message(shop: Shop) -> str:
    """The id of a kept message, for which one subscriber has failed."""
    client = shop.client
    for queue in (MAIL, POINTS):
        client.subscriptions.add(PAID, queue)
    (task,) = client.put_many([Insert(PAID, {"n": 7}, key="paid-7", headers={"order": HOSTILE})])
    client.dead_letter(*client.claim(MAIL, wait="1m"), "OSError: no")
    client.delete(*client.claim(POINTS, wait="1m"))
    client.subscriptions.add(PAID, HELD, in_code=True)
    client.subscriptions.delete(PAID, HELD)
    return task.id


@pytest.mark.usefixtures("message")
@pytest.mark.parametrize("path", ["topics.html", url("queue", name=PAID)])
def test_topic_marks_failing_and_held_subscribers_on_a_phone(page: Page, path: str) -> None:
    navigate(page, path)
    expect(page.locator(".summary")).to_contain_text("1 subscriber is failing, 1 is held")
    rows = page.locator(".subscribers li")
    expect(rows).to_contain_text(["healthy", "failing", "held"])
    expect(rows.nth(1)).to_contain_text("0 waiting, 0 retrying, 1 dead-lettered")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


@pytest.mark.usefixtures("message")
def test_add_task_names_the_subscribers_of_a_topic(page: Page) -> None:
    navigate(page, url("queue", name=PAID))
    page.get_by_role("button", name="Add task").click()
    expect(page.get_by_role("dialog")).to_contain_text(f"{POINTS}, {MAIL}, {HELD}")
    page.keyboard.press("Escape")


@pytest.mark.parametrize("name", ["task", "record"])
def test_rerun_of_message_names_all_subscribers_and_can_repeat_one(
    shop: Shop, page: Page, message: str, name: str
) -> None:
    navigate(page, url(name, id=message))
    page.get_by_role("button", name="Rerun").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.locator("label").last).to_contain_text(f"{POINTS}, {MAIL}, {HELD}")
    expect(dialog.locator(":checked")).to_have_count(0)
    dialog.get_by_label(f"Only {MAIL} (failing").check()
    expect(dialog.locator("rq-command")).to_contain_text(f"--to {MAIL}")
    page.keyboard.press("Enter")
    (copy,) = shop.client.claim(MAIL, wait="1m")
    expect(page.locator("h1")).to_contain_text(copy.id)
    shop.client.delete(copy)
    assert shop.client.tasks(POINTS) == shop.client.tasks(PAID) == []


def test_trace_explains_its_input_and_identifies_each_job(page: Page, message: str) -> None:
    navigate(page, url("trace", header="123"))
    expect(page.locator(".empty")).to_contain_text("such as order=123")
    navigate(page, url("record", id=message))
    page.locator(".headers").get_by_role("link", name=HOSTILE).press("Enter")
    row = page.locator(".records tr", has_text=message)
    expect(row).to_contain_text("key paid-7")
    expect(row).to_contain_text('{"n":7}')


def test_timeline_shows_the_attempts_that_the_node_counts(shop: Shop, page: Page) -> None:
    notes = page.locator("rq-workflow-timeline .label > .note")
    with shop.worker(app):
        id_ = start(shop, order, "o", "retrying")
        until(lambda: sum(len(step.retries) for step in report(shop, id_).steps) == 4, "it waits")
        navigate(page, url("task", id=id_))
        ended = ["3 attempts", "queued for", "began after"]
        expect(notes).to_contain_text([*ended, "attempt 2: no van"])
        shop.client.jobs.cancel(id=id_)
        until(lambda: report(shop, id_).state == "cancelled", "it has ended")
    navigate(page, url("record", id=id_))
    expect(notes).to_contain_text([*ended, "2 attempts, cancelled"])


def test_task_and_record_show_policy_progress_and_who_deleted(shop: Shop, page: Page) -> None:
    client, queue = shop.client, "/photos/resize"
    client.configure(queue, attempts=5, backoff="2s", undo="1d", history="1d")
    (task,) = client.put_many([Insert(queue, 1, job_header={"progress": "3 of 9"})])
    env = {"RAFTQ_URL": shop.node.text_url, "RAFTQ_TOKEN": secret_of("ada")}
    ran = invoke(SimpleNamespace(connect=open_client), "rm", "--queue", queue, "--yes", env=env)
    assert ran.code == 0, ran.err
    for name in ("task", "record"):
        navigate(page, url(name, id=task.id))
        expect(page.locator(".summary")).to_contain_text("it was deleted")
        expect(page.locator(".summary")).to_contain_text("token ada")
        expect(page.get_by_label("Details")).to_contain_text("attempts 5 and backoff 2s")
        expect(page.get_by_label("Details")).to_contain_text("3 of 9")
        expect(page.get_by_role("button", name="Undo")).to_be_enabled()
