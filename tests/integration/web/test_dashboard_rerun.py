"""The dashboard's buttons that run a job again follow the node's rules, in a real browser."""

import pytest
from playwright.sync_api import expect
from tests.support.apps.web_shop import Shop
from tests.support.client.schedules import set_schedule

from raftq import Insert

pytestmark = pytest.mark.weekly


def rerun(shop: Shop, insert: Insert):
    (task,) = shop.client.put_many([insert])
    shop.client.modify(changes=[task.change(queue=f"{insert.queue}/done/gc=0", delay="1h")])
    page = shop.open(f"task.html?id={task.id}")
    page.get_by_role("button", name="Rerun").click()
    return page.get_by_role("status").last


def test_rerun_keeps_group_priority_and_time_zones(shop: Shop) -> None:
    header = {"meta": {"at": {"shapes": [{"zone": "Europe/Berlin"}]}}}
    value = {"at": "2027-01-10T12:00:00+01:00"}
    insert = Insert(
        "/again/remind", value, group="acme", priority=9, job_header=header | {"progress": 1}
    )
    expect(rerun(shop, insert)).to_contain_text("enqueued")
    (again,) = shop.client.tasks(insert.queue)
    assert (again.group, again.priority, again.value, again.job_header) == (
        "acme",
        9,
        value,
        header,
    )


def test_rerun_refuses_job_among_the_arguments(shop: Shop) -> None:
    insert = Insert("/again/total", {"x": "a"}, job_header={"jobs": ["a"]})
    expect(rerun(shop, insert)).to_contain_text("include other jobs")
    assert shop.client.tasks(insert.queue) == []


def test_trigger_does_not_overlap_and_shows_failing_run(shop: Shop) -> None:
    set_schedule(shop.client, "/again/billing", "0 3 1 6 *", overlap=False)
    page = shop.open("schedules.html")
    row = page.get_by_role("row", name="billing")
    for told in ("enqueued", "has not ended"):
        row.get_by_role("button", name="Trigger").click()
        expect(page.get_by_role("status").last).to_contain_text(told)
    (job,) = shop.client.tasks("/again/billing")
    shop.client.modify(changes=[job.change(attempt=1, err="OSError: no database")])
    shop.client.claim("/again/billing")
    expect(row).to_contain_text("OSError: no database")
    expect(page.locator("h1")).to_have_text("billing is failing")


def test_schedules_page_has_a_next_page_and_filters_by_group(shop: Shop) -> None:
    for n in range(103):
        set_schedule(shop.client, "/many/sync", key=f"k{n}", group=f"shop-{n}")
    page = shop.open("schedules.html?text=/many/sync")
    page.get_by_role("link", name="Next page").click()
    expect(page.locator(".schedules tbody tr")).to_have_count(3)
    page.get_by_label("Group").fill("shop-4")
    page.keyboard.press("Enter")
    expect(page.locator(".schedules .row-link")).to_have_text(["sync (k4)"])
    shop.client.delete(*shop.client.tasks("/many/raftq-schedules", limit=200))
