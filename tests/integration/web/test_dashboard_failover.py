"""An action of the dashboard during a failover and without a quorum, in a real browser."""

from playwright.sync_api import Page, Route, expect
from tests.support.apps.web_shop import Shop
from tests.support.processes.cluster import ClusterProcess, until


def add_task(page: Page, value: int) -> None:
    page.get_by_role("button", name="Add task").click()
    page.get_by_label("Value (JSON)").fill(str(value))
    page.get_by_role("dialog").get_by_role("button", name="Add").click()


def test_action_is_applied_once_across_a_failover_and_is_never_called_refused(
    cluster: ClusterProcess, replicated_shop: Shop
) -> None:
    shop, here = replicated_shop, replicated_shop.node.facts["node"]
    shop.failed_task("/shop/mail")
    page = shop.open("queue.html?name=/shop/mail&state=failed")
    outcome = page.get_by_role("status").last

    def lose_response_and_leader(route: Route) -> None:
        until(lambda: route.fetch().ok, "the write is applied")
        lost = cluster.leader()
        cluster.kill(cluster.follower() if lost == here else lost)
        until(lambda: shop.client.time() > 0, "there is a leader")
        route.abort()

    page.route("**/v1/modify", lose_response_and_leader, times=1)
    add_task(page, 1)
    expect(outcome).to_contain_text("added")
    assert [task.value for task in shop.client.tasks("/shop/mail")] == [1]

    # The node can append the write to its log, but cannot commit it.
    shop.client.cluster.transfer(here)
    other = cluster.follower()

    def lose_quorum(route: Route) -> None:
        cluster.kill(other)
        response = route.fetch(timeout=0)
        # On a slow machine, the leader may have stepped down first. The retries then get the same response.
        route.abort() if response.status == 503 else route.fulfill(response=response)

    page.route("**/v1/modify", lose_quorum, times=1)
    add_task(page, 2)
    expect(outcome).to_contain_text("Outcome unknown")
    page.get_by_role("button", name="Requeue 1").click()
    expect(outcome).to_contain_text("Refused")
    expect(page.get_by_text("Outcome unknown")).to_be_visible()
