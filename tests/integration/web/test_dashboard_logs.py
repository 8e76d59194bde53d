"""A job's log lines on the dashboard, in a real browser and with a real worker."""

import logging
from collections.abc import Iterator

import pytest
from playwright.sync_api import expect
from tests.support.apps.web_shop import HOSTILE, Shop

import raftq

pytestmark = pytest.mark.weekly

app = raftq.App("/crm", logs="INFO")
REASON = f"the API key of acme was revoked {HOSTILE}"


def call_api() -> None:
    if raftq.current_job().group == "acme":
        logging.getLogger("crm").warning(REASON)
        raise PermissionError("403 Forbidden")


push = app.job(name="push", attempts=1)(call_api)
pull = app.job(name="pull", backoff="1h")(call_api)


@app.job(attempts=1)
def silent() -> None:
    raise OSError


@app.job(attempts=2, backoff="1ms")
def log_once() -> None:
    if not raftq.current_job().attempt:
        logging.getLogger("crm").warning(REASON)
    raise TimeoutError


@app.job(attempts=1)
def charge() -> None:
    logging.getLogger("crm").warning(REASON)
    raise LookupError


@app.workflow
async def order(flow: raftq.AsyncFlow) -> None:
    await flow.child(charge)


@pytest.fixture(scope="module", autouse=True)
def _worker(shop: Shop) -> Iterator[None]:
    with shop.worker(app):
        yield


@pytest.mark.parametrize("queue", [push.queue, pull.queue])
def test_overview_leads_to_logged_reason_within_two_clicks(shop: Shop, queue: str) -> None:
    groups = ["acme", "globex"] * 12
    job, *_ = shop.client.put_many([raftq.Insert(queue, {}, group=it, kind="job") for it in groups])
    page = shop.open("")
    page.locator(".problems li", has_text=queue).filter(has_text="403").get_by_role("link").click()
    logs = page.get_by_role("region", name="Logs")
    if queue == push.queue:
        expect(logs).to_contain_text(REASON)
    page.locator("table.tasks a.row-link").first.click()
    expect(page.get_by_label("Details")).to_contain_text("acme")
    expect(logs).to_contain_text(f"WARNING crm: {REASON}")
    if queue == push.queue:
        page.goto(f"{shop.node.http_url}/ui/record.html?id={job.id}")
        expect(logs).to_contain_text(REASON)
    page.context.close()
    assert shop.errors_but_not_found() == []


def test_error_page_shows_the_last_attempt_that_has_logged(shop: Shop) -> None:
    shop.client.put_many([raftq.Insert(log_once.queue, {}, kind="job")])
    page = shop.open("failed.html")
    page.locator("a[href*='log_once&']", has_text="TimeoutError").click()
    expect(page.get_by_role("region", name="Logs")).to_contain_text(REASON)
    page.context.close()


def test_page_of_failed_job_says_how_to_store_logs(shop: Shop) -> None:
    (job,) = shop.client.put_many([raftq.Insert(silent.queue, {}, kind="job")])
    page = shop.open(f"task.html?id={job.id}")
    expect(page.get_by_role("region", name="Logs")).to_contain_text('logs="INFO"')
    page.context.close()


def test_pages_of_failed_workflow_lead_to_log_of_its_child(shop: Shop) -> None:
    (job,) = shop.client.put_many([raftq.Insert(order.queue, {}, kind="workflow")])
    page = shop.open("failed.html")
    page.locator("a[href*='order&']", has_text="LookupError").click()
    logs = page.get_by_role("region", name="Logs")
    expect(logs).to_contain_text("Each child has its own log")
    for name in ("task", "record"):
        page.goto(f"{shop.node.http_url}/ui/{name}.html?id={job.id}")
        logs.get_by_role("link", name="failed child").click()
        expect(logs).to_contain_text(REASON)
    page.context.close()
