"""In a cluster in which everything is unhealthy, each page says what the command line says, in a real browser."""

import json
import re
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from playwright.sync_api import expect, sync_playwright
from tests.integration.web.scenes import DASHBOARD, url
from tests.support.apps.sick_shop import make_sick
from tests.support.apps.web_shop import Shop, launch_browser, navigate
from tests.support.client.raftq_command import invoke
from tests.support.processes.cluster import ClusterProcess, until

from raftq import Client
from raftq.cli.invocation import open_client

RAW = re.compile(r"(?<![\w-])-1\b|NaN|undefined|\bnull\b|\[object|Expected `|matching regex")
QUEUES = "receipt photos export label partner ask tokens order raftq-topics/paid"


class Sick:
    """The cluster, with a hung follower, and one tab of its leader's dashboard."""

    def __init__(self, cluster: ClusterProcess, shop: Shop) -> None:
        self.cluster, self.shop = cluster, shop
        self.hung = cluster.follower()
        cluster.pause(self.hung)
        self.ids = make_sick(shop)
        self.page = shop.open("token.html")
        self.page.clock.install()
        self.page.reload()
        expect(self.page.locator("main h1")).to_be_visible()
        until(lambda: "unreachable" in self.command("check"), "the follower is lost")

    def command(self, *words: str) -> str:
        opener = SimpleNamespace(connect=open_client)
        return invoke(opener, *words, "--url", self.shop.node.text_url).out

    def listed(self, *words: str) -> Any:
        rows = json.loads(self.command(*words, "-o", "json"))
        assert rows
        return rows

    def visit(self, path: str) -> str:
        navigate(self.page, path)
        return " ".join(self.page.locator("main").inner_text().split())

    def rows(self, path: str, selector: str = "tbody tr") -> list[str]:
        navigate(self.page, path)
        texts = self.page.locator(f"main {selector}").all_inner_texts()
        return [" ".join(text.replace("/\n", "/").split()) for text in texts]

    def paths(self) -> list[str]:
        workflows = [row["id"] for row in self.listed("workflows")]
        plain = "queues workflows failed history schedules workers cluster events topics token"
        return [
            "index.html",
            *(f"{name}.html" for name in plain.split()),
            *(url("queue", name=f"/sick/{name}") for name in QUEUES.split()),
            *(url("task", id=id_) for id_ in [*vars(self.ids).values(), *workflows]),
            url("record", id=workflows[0]),
            url("error", queue="/sick/photos", error="(no message)"),
            url("schedule", queue="/sick/report"),
            url("trace", header="order=17"),
        ]


@pytest.fixture(scope="module")
def sick(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sick]:
    with (
        ClusterProcess(tmp_path_factory.mktemp("sick"), 3) as cluster,
        Client(cluster.text_url(leader := cluster.leader()), timeout="2m") as client,
        sync_playwright() as playwright,
    ):
        yield Sick(cluster, Shop(cluster[leader], client, launch_browser(playwright)))


def row_with(rows: list[str], *parts: str) -> str:
    (row,) = [row for row in rows if all(part in row for part in parts)]
    return row


def test_no_page_shows_a_raw_value_or_is_wider_than_a_phone(sick: Sick) -> None:
    paths = sick.paths()
    visited = {path.partition(".")[0].replace("index", "overview") for path in paths}
    assert visited | {"sign-in"} == {file.stem for file in (DASHBOARD / "pages").iterdir()}
    for path in paths:
        assert not RAW.search(shown := sick.visit(path)), f"{path}: {shown}"
        assert "Not found" not in shown, path
        sick.page.set_viewport_size({"width": 390, "height": 800})
        is_narrow = "() => document.documentElement.scrollWidth <= 390"
        sick.page.wait_for_function(is_narrow)
        sick.page.set_viewport_size({"width": 1280, "height": 800})
    assert sick.shop.errors_but_not_found() == []


def test_overview_has_the_problems_of_check(sick: Sick) -> None:
    problems = re.findall(
        r"^WARNING: (.*?)(?: \(\d+ tasks?\))?, for ", sick.command("check"), re.MULTILINE
    )
    navigate(sick.page, "index.html")
    sick.page.get_by_role("button", name=re.compile(r"Show \d+ more")).click()
    shown = sick.page.locator(".problems li > p:first-of-type b").all_inner_texts()
    assert len(problems) > 5
    assert set(problems[1:]) <= set(shown)  # the first line is a summary
    assert "need attention" in sick.page.locator(".summary").inner_text()


def test_queues_have_the_counts_of_jobs(sick: Sick) -> None:
    rows = sick.rows("queues.html", "table.queues tbody tr")
    states = ("running", "suspended", "scheduled", "retrying", "blocked", "failed")
    for counts in sick.listed("jobs"):
        if counts["waiting"] or any(counts[state] for state in states):
            _, waiting, latency, *others = row_with(rows, f"{counts['name']} ").split()
            assert [waiting, *others] == [str(counts[state]) for state in ("waiting", *states)]
            assert (latency == "paused") == counts["paused"]


def test_dead_letters_have_one_count_everywhere(sick: Sick) -> None:
    failures, retrying = sick.listed("failures"), sick.listed("failures", "--retrying")
    total = sum(counts["failed"] for counts in sick.listed("jobs"))
    assert sum(failure["tasks"] for failure in failures) == total
    assert f"Dead-lettered {total} " in sick.visit("index.html")
    assert f"{total} tasks dead-lettered" in sick.visit("failed.html")
    assert sick.page.locator("rq-sidebar .failed .count").inner_text() == str(total)
    for row, failure in zip(sick.rows("failed.html"), failures + retrying, strict=True):
        assert f" {failure['origin'] or failure['queue']} " in row
        assert row.removesuffix(" Requeue").endswith(f" {failure['tasks']}")


def test_summary_of_a_queue_without_backlog_counts_its_failures(sick: Sick) -> None:
    (counts,) = [row for row in sick.listed("jobs") if row["name"] == "/sick/receipt"]
    sick.visit(url("queue", name="/sick/receipt"))
    summary = "No backlog. {retrying} tasks retrying. {failed} tasks dead-lettered."
    assert sick.page.locator(".summary").inner_text() == summary.format(**counts)


def test_subscribers_have_the_health_of_topics(sick: Sick) -> None:
    (topic,) = sick.listed("topics")
    assert [each["health"] for each in topic["subscribers"]] == ["healthy", "failing"]
    line = "{queue} {health} {waiting} waiting, {retrying} retrying, {failed} dead-lettered"
    for path in ("topics.html", url("queue", name=topic["name"])):
        shown = sick.rows(path, ".subscribers li")
        assert shown == [line.format(**each) for each in topic["subscribers"]]


def test_tasks_have_the_state_of_get(sick: Sick) -> None:
    listed = sick.rows("workflows.html")
    for workflow in sick.listed("workflows"):
        assert workflow["status"] in row_with(listed, f"{workflow['key']} ")
        assert workflow["status"] in sick.visit(url("task", id=workflow["id"]))
    (attempt,) = re.findall(r"attempt \d+", sick.command("get", workflow["id"], "-o", "table"))
    assert attempt in sick.page.locator("rq-workflow-timeline").inner_text()
    for id_ in vars(sick.ids).values():
        sick.visit(url("task", id=id_))
        (task,) = sick.listed("get", id_)
        assert sick.page.locator(".summary").inner_text().startswith(task["state"])


def test_ended_jobs_are_those_of_history_and_trace(sick: Sick) -> None:
    for path, words in (
        ("history.html", ["history"]),
        (url("trace", header="order=17"), ["trace", "order=17"]),
    ):
        rows, jobs = sick.rows(path), sick.listed(*words)
        assert len(rows) == len(jobs)
        for row, job in zip(rows, jobs, strict=True):
            assert job["queue"] in row
            assert f" {job['state']}" in row


def test_limits_have_the_reasons_of_why(sick: Sick) -> None:
    for name in ("/sick/label", "/sick/partner", "/sick/tokens"):
        reason = sick.listed("why", name)[0]["text"]
        # The rest has times and debts, which change.
        start = re.split(r" for another | \d", reason)[0]
        assert start in sick.visit(url("queue", name=name))


def test_schedule_and_nodes_are_not_called_healthy(sick: Sick) -> None:
    assert "1 schedule, 1 failing" in sick.visit("schedules.html")
    roles = {member["id"]: member["role"] for member in sick.listed("cluster")["members"]}
    assert roles[sick.hung] == "lost"
    shown = sick.visit("cluster.html")
    assert "2 of 3 nodes healthy" in shown
    assert f"{sick.hung} unreachable" in shown


def test_every_page_is_stale_behind_a_hung_node(sick: Sick) -> None:
    paths = list({path.partition(".")[0]: path for path in sick.paths()}.values())
    for path in paths:
        navigate(sick.page, path)
    sick.cluster.pause(leader := sick.shop.node.facts["node"])
    try:
        sick.page.clock.run_for(5_000)
        for path in paths:
            sick.page.evaluate("path => navigation.navigate(path).finished.then(() => {})", path)
            expect(sick.page.locator(".summary")).to_contain_text("The current state is unknown")
            expect(sick.page.locator("rq-sidebar")).to_contain_text("Cannot reach")
    finally:
        sick.cluster.resume(leader)
