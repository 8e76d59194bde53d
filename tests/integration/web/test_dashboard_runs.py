"""Watching workflows on the dashboard, in a real browser and with a real worker."""

import asyncio
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect
from tests.support.apps.web_shop import HOSTILE, Shop

import raftq

app = raftq.App("/docs")
may_end = threading.Event()


@dataclass
class Decision:
    approved: bool


@app.job
async def ocr(page: int) -> int:
    return 100 + page


@app.workflow
async def review(flow: raftq.AsyncFlow, pages: int) -> bool:
    await flow.map(ocr, list(range(pages)))
    flow.progress = {"draft": f"{HOSTILE} {'word ' * 100}end of the draft"}
    return (await flow.receive("approval", Decision, timeout="2d")).approved


calls: list[str] = []


async def write() -> None:
    step = raftq.current_step()
    calls.append(step.key)
    if len(calls) == 1:
        step.emit("first try")
        raise OSError("the model is overloaded")
    step.emit("second ")
    step.emit(HOSTILE)
    await asyncio.to_thread(may_end.wait)


@app.workflow(backoff="1h")
async def answer(flow: raftq.AsyncFlow) -> None:
    await flow.step(write)


@pytest.fixture(scope="module", autouse=True)
def _worker(shop: Shop) -> Iterator[None]:
    with shop.worker(app):
        yield
        may_end.set()


def start(shop: Shop, key: str, group: str, pages: int) -> str:
    insert = raftq.Insert(review.queue, {"pages": pages}, key=key, group=group, kind="workflow")
    return shop.client.put_many([insert])[0].id


def test_workflow_page_collapses_map_and_reports_dropped_signal(shop: Shop) -> None:
    id_ = start(shop, "contract-7", "acme", pages=12)
    page = shop.open("workflows.html?signal=approval&key_prefix=contract")
    dialog, rows = page.get_by_role("dialog"), page.locator("rq-workflow-timeline > ol > li")
    page.get_by_role("button", name="Send approval").click()
    expect(dialog).to_contain_text("end of the draft")
    expect(dialog).to_contain_text("Expected typeDecision")
    expect(dialog.get_by_label("Value")).to_have_value(re.compile(r'{\s*"approved": true\s*}'))
    dialog.get_by_label("Value").fill("true")
    dialog.get_by_label("On behalf of").fill("grace")
    dialog.get_by_role("button", name="Send signal").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Value (JSON): approval was dropped: ")
    dialog.get_by_label("Value").fill('{"approved": false}')
    dialog.get_by_role("button", name="Send signal").click()
    expect(page.locator("rq-toast > p")).to_contain_text(f"{id_} has consumed it")

    story = [re.compile(r"12 of 12 done\s+slowest: #"), re.compile(r"signal approval\s+from grace")]
    for name in ("task", "record"):  # the history shows the same
        page.goto(f"{shop.node.http_url}/ui/{name}.html?id={id_}")
        expect(page.locator(".summary")).to_contain_text("finished")
        expect(rows).to_have_text(story)
        expect(page.locator(".signals .state")).to_have_text(["dropped", "consumed"])
        expect(page.locator(".signals tbody tr").last).to_contain_text("gracevia ada")
    rows.first.get_by_role("button").click()
    page.locator(".children").get_by_role("button").first.click()
    expect(page.locator(".values")).to_contain_text(re.compile(r"page=\d+\s*Result1\d\d"))
    assert Axe().run(page).response["violations"] == []
    page.set_viewport_size({"width": 390, "height": 800})
    page.wait_for_function("() => document.documentElement.scrollWidth <= 390")
    page.locator(".children").get_by_role("link").first.click()
    expect(page.locator(".details").get_by_role("link", name=id_)).to_be_visible()
    assert shop.errors_but_not_found() == []


@pytest.mark.weekly
def test_signal_button_with_long_name_stays_in_the_window(shop: Shop) -> None:
    shop.client.put_many([raftq.Insert("/long/name", {}, kind="workflow")])
    (task,) = shop.client.claim("/long/name")
    waits = {"signals": ["s" * 80, "t" * 80]}
    shop.client.modify(changes=[task.change(delay="1h", suspend=True, status=waits)])
    page = shop.open("workflows.html?signal=*")
    page.set_viewport_size({"width": 1280, "height": 800})
    box = page.get_by_role("button", name="Send ttt").bounding_box()
    assert box is not None
    assert box["x"] + box["width"] <= 1280


@pytest.mark.weekly
def test_workflows_page_filters_runs_and_palette_finds_key(shop: Shop) -> None:
    ids = [start(shop, key, group, 0) for key, group in (("memo-1", "a"), ("memo-2", "b"))]
    page = shop.open("workflows.html?key_prefix=memo-")
    statuses = page.locator(".workflows .status")
    expect(statuses).to_have_text(["waiting for signal approval"] * 2)
    page.get_by_label("Group").fill("b")
    page.keyboard.press("Enter")
    expect(page.locator(".workflows .id")).to_have_text(["memo-2"])
    page.get_by_label("State").select_option("finished")
    expect(page.locator(".summary")).to_contain_text("No workflows found.")
    page.get_by_role("banner").get_by_role("button", name="Search").click()
    page.get_by_role("dialog").get_by_role("combobox").fill("memo-1")
    page.get_by_role("option", name="waiting for signal approval").click()
    expect(page.locator(".facts")).to_contain_text(ids[0])
    assert shop.errors == []


@pytest.mark.weekly
def test_failed_page_retries_failing_step_whose_output_replaces_the_first(shop: Shop) -> None:
    task = shop.client.put(answer.queue, {})
    run = shop.open(f"task.html?id={task.id}")
    expect(run.locator(".summary")).to_contain_text("step write has failed once: OSError")
    expect(run.locator("rq-output pre")).to_have_text("first try")
    page = shop.open("failed.html")
    page.get_by_role("row", name="overloaded").get_by_role("button", name="Requeue").click()
    page.get_by_role("dialog").get_by_role("button", name="Requeue 1 task").click()
    expect(run.locator("rq-output pre")).to_have_text(f"second {HOSTILE}")
    expect(run.locator("rq-output")).to_contain_text("discarded the output of an earlier attempt")
    expect(run.locator(".summary")).to_contain_text("running step write")
    may_end.set()
    expect(run.locator(".summary")).to_have_text("finished")
    assert shop.errors == []


BAR_SHARES = """async steps => {
    await import('./lib/workflows/workflow-timeline.js')
    const element = document.querySelector('main').appendChild(document.createElement('rq-workflow-timeline'))
    element.timeline = { workflow: { id: 'a', steps }, from: steps[0].started, to: steps.at(-1).ended }
    return [...element.querySelectorAll('li .bars rect')].map(bar =>
        [bar.classList[0], Math.round(100 * bar.getBBox().width / bar.ownerSVGElement.clientWidth)])
}"""


@pytest.mark.weekly
def test_timeline_compresses_long_wait_and_separates_queue_time(shop: Shop) -> None:
    later = 2 * 86_400_000
    steps = [
        {"kind": "step", "name": "charge", "started": 1_000, "ended": 3_000},
        {"kind": "timer", "purpose": "sleep", "started": 3_000, "ended": later},
        {"kind": "job", "name": "/a/b", "started": later, "began": later + 1_000, "ended": later + 2_000},
    ]  # fmt: skip
    bars = shop.open("").evaluate(BAR_SHARES, [step | {"state": "done"} for step in steps])
    assert [kind for kind, _ in bars] == ["ran", "wait", "queued", "ran"]
    assert [share for _, share in bars] == pytest.approx([46, 8, 23, 23], abs=1)
    assert shop.errors == []
