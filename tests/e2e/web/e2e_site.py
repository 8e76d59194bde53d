"""The manual's site in a browser. ``scripts/e2e site`` builds it in ``build/site`` and runs these tests."""

from collections.abc import Iterator
from typing import Final

import pytest
from playwright.sync_api import Page, sync_playwright
from tests.support.apps.web_shop import launch_browser
from tests.support.processes.node import REPOSITORY

SITE: Final = REPOSITORY / "build" / "site"
PAGES: Final = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md"))]
PHONE_WIDTH: Final = 390
# What people search for, and the section that answers it.
ANSWERS: Final = {
    "workflow": "workflows.html",
    "saga": "workflows/sagas.html",
    "fan-out": "workflows/children.html",
    "dead-letter": "jobs/retries.html#failed-jobs-and-the-dead-letter-queue",
    "at-least-once": "jobs/idempotency.html",
    "idempotency": "guarantees.html#idempotency-keys",
    "deduplication": "jobs/unique.html",
    "debounce": "jobs/unique.html#debounce-a-job",
    "throttle": "jobs/limits.html#throttle-a-job",
    "TTL": "jobs/enqueuing.html#job-expiry-ttl",
    "cron": "jobs/cron.html",
    "heartbeat": "worker.html#leases-and-heartbeats",
    "graceful shutdown": "worker.html#signals-and-graceful-shutdown",
    "partition": "cluster.html#network-partitions",
    "failover": "cluster.html#failover",
    "high availability": "cluster.html",
    "backup": "backup.html",
    "sizing": "operations.html#sizing-memory-and-disk",
    "raftq cluster verify": "reference/commands.html#raftq-cluster-verify",
}


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with sync_playwright() as playwright:
        browser = launch_browser(playwright)
        yield browser.new_page(viewport={"width": PHONE_WIDTH, "height": 800})
        browser.close()


@pytest.mark.parametrize(("query", "answer"), ANSWERS.items(), ids=ANSWERS)
def test_search_lists_answer_first(page: Page, query: str, answer: str) -> None:
    page.goto(f"{(SITE / 'search.html').as_uri()}?q={query}")
    page.get_by_role("heading", name="Search Results").wait_for()
    links = page.locator("ul.search > li > a").all()[:5]
    results = [link.get_attribute("href") for link in links]
    assert results[:1] == [f"docs/{answer}"], results


@pytest.mark.parametrize("name", [str(path.relative_to(REPOSITORY)) for path in PAGES])
def test_page_shows_its_images_and_fits_a_phone(page: Page, name: str) -> None:
    page.goto((SITE / name).with_suffix(".html").as_uri())
    broken = "[...document.images].filter((image) => !image.naturalWidth).map((image) => image.src)"
    assert page.evaluate(broken) == []
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE_WIDTH
