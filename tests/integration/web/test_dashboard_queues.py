"""The dashboard's list of queues, in a real browser."""

import pytest
from playwright.sync_api import expect
from tests.support.apps.web_shop import Shop

from raftq import Insert

pytestmark = pytest.mark.weekly


def test_queues_page_says_that_the_largest_backlog_leaves_out_paused_queues(shop: Shop) -> None:
    shop.client.configure("/mail/bulk", paused=True)
    shop.client.put_many([Insert("/mail/bulk", {})] * 20 + [Insert("/mail/out", {})] * 10)
    page = shop.open("queues.html")
    expect(page.locator(".summary")).to_contain_text("/mail/out has the largest unpaused backlog")
