"""The checks of the soak test pass a correct run, and each of them fails on a doctored one."""

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.chaos.availability import Gap
from tests.chaos.guarantees import guarantee_of
from tests.chaos.timeline import DISK, MEMORY
from tests.soak import events as e
from tests.soak.__main__ import conclude, result_of
from tests.soak.application import CHUNKS, REPORT_S
from tests.soak.checks import GUARANTEES, check
from tests.soak.events import Event, Events
from tests.soak.pauses import describe_pauses
from tests.soak.resources import COLLECTIONS, trends

HOUR_S = 3_600
END_MS = 79_000


def delivered(item: str) -> list[Event]:
    """An item that is acknowledged at 1 s, and delivered and deleted at 10 s."""
    return [
        e.Submitted(item, at_s=0), e.Acknowledged(item, at_s=1),
        e.Delivered(item, f"task of {item}", 9, at_s=10), e.Deleted(f"task of {item}", at_s=10),
    ]  # fmt: skip


def step(item: str, name: str, *inputs: str, release: int = 1) -> Event:
    return e.Stepped(item, name, f"{item} {name} a", [f"{item} {it}" for it in inputs], release)


def tick(due_ms: int, late_ms: int = 10, app: str = "/shop") -> Event:
    return e.Ticked(f"{app}/tick", f"{app} {due_ms} {late_ms}", due_ms, due_ms + late_ms, at_s=0)


def memory(value: Callable[[int], float], process: str = "n2") -> list[Event]:
    return [e.Usage(process, {MEMORY: value(at)}, at_s=at) for at in range(0, HOUR_S, 30)]


def subscribed(function: str, began_s: float, claimed_ms: int) -> Event:
    return e.Ran(f"/shop/{function}", began_s, claimed_ms, True, at_s=began_s + 1)


def synced(began_s: float, *, is_leased: bool = True) -> Event:
    return e.Ran("/shop/sync", began_s, 1, is_leased, at_s=began_s + 1)


def notified(claimed_ms: int) -> Event:
    return e.Ran("/shop/notify", 0, claimed_ms, True)


def classified(claimed_ms: int, tenant: str = "acme") -> Event:
    return e.Ran("/shop/classify", 0, claimed_ms, True, tenant)


def run(name: str, count: int = CHUNKS) -> list[str]:
    return [f"answer/1 answer {name} {number}" for number in range(count)]


def streamed(*values: str | None) -> e.Streamed:
    """None stands for a retry."""
    events = [e.Output("chunk" if it else "retry", at, "", it) for at, it in enumerate(values, 1)]
    events.append(e.Output("end", len(values)))
    return e.Streamed("answer/1", events, events, [5.5])


STREAM = streamed(*run("a", 3), None, *run("b"))
SKIPPING = [it._replace(cursor=it.cursor + (it.cursor > 2)) for it in STREAM.in_python]
REFUND, UNRESERVE = step("order/2", "refund", "pay a"), step("order/2", "unreserve", "reserve a")
CORRECT: list[Event] = [
    e.Started("a test", at_s=0),
    e.Scheduled("acme", 5), e.Reported("acme", 5, "a"), e.Reported("acme", 5, "a"),
    *(event for item in ("charge/1", "large/1", "fifo/0", "fifo/3", "order/1") for event in delivered(item)),
    e.Submitted("message/1"),  # its outcome is unknown
    e.Deduplicated("charge/1", ("a", "a")),
    synced(0), synced(0.1), synced(0.2), synced(0.3, is_leased=False), synced(1.05),
    *(notified(ms) for ms in (9_000, 9_000, 9_000, 9_000, 9_250, 9_500, 9_750)),
    classified(9_000), classified(9_500), classified(9_600, "globex"), classified(10_000),
    *(subscribed("send_invoice", at / 4, 250 * at) for at in range(3)), subscribed("grant_points", 2, 750),
    *(e.Ran("/shop/summarize", 0, ms, True) for ms in range(0, 1_000, 200)),
    e.Attempted("failing/1", 0, 0), e.Attempted("failing/1", 1, 3_000), e.Attempted("failing/1", 2, 9_000),
    e.Attempted("failing/1", 3, 9_001, is_dead=True),
    e.Counted("batches of several jobs"), e.Counted("large documents"), e.Counted("waiting tasks"),
    tick(5_000), tick(10_000, late_ms=5_500), tick(20_000), tick(20_000, app="/steady"),
    step("order/1", "reserve"), step("order/1", "pay", "reserve a"),
    e.Stepped("order/1", "pay", "order/1 pay b", ["order/1 reserve a"], 1),  # it ran twice
    step("order/1", "ship", "reserve a", "pay a", release=2),
    step("order/2", "reserve"), step("order/2", "pay", "reserve a"), step("order/2", "pack", "pay a"),
    e.Cancelled("order/2"), REFUND, UNRESERVE,
    STREAM, e.Returned("answer/1 answer b"), e.Fault("kill", 5, at_s=6),
    e.Forked("quote/1", 2, ["f", "f"], ["a", "b", "c"], ["a", "d", "e"]),
    step("held/1", "review-3", release=3), step("held/1", "pack", release=2), step("held/1", "label", release=4),
    e.RolledBack("held/1", True), e.Updated("cart/1", ["0 a", "1 b"], ["0 a", "1 b"], ["1 b", "0 a"]),
    e.DiskFilled(20, 40, True, True), e.Request("tasks", "put", 34, "done", at_s=35),
    e.Searched("charge/1", "x", ["x"], False), e.Searched("charge/2", "x", [], True),
    e.Restored(2, 3, ["large/1"], []), e.Restored(11, 12, [], []),
    *memory(lambda at: 80 + at % 300, "n1"),  # a backlog that grows and drains
    *memory(lambda at: min(at, 1_000), "n3"),  # a cache that fills
    *memory(lambda at: 80 if at < 2_500 else 120, "n4"),  # one step
    *(e.Counted(it) for it in ("state comparisons", "recoveries", "process starts", "competing jobs")),
    e.LogMeasured(10, 10), e.Counted("stalled nodes"), e.Usage("n1", {COLLECTIONS: 0}, at_s=0),
    e.Request("jobs", "enqueue", 0.9, "done", at_s=1), e.Fault("split", 1, at_s=4),
    e.LoadEnded(END_MS, at_s=HOUR_S), e.Drained(0),
]  # fmt: skip


def without(*events: Event) -> list[Event]:
    assert all(it in CORRECT for it in events)
    return [it for it in CORRECT if it not in events]


def plus(*events: Event) -> list[Event]:
    return [*CORRECT, *events]


DOCTORED = [
    ("lost", plus(e.Acknowledged("message/1"))),
    ("heap collected", plus(e.Usage("n1", {COLLECTIONS: 1}, at_s=10))),
    ("stored twice", plus(e.Delivered("charge/1", "another", 9))),
    ("unexpected", plus(e.Delivered("charge/9", "t", 9))),
    ("corrupt value", plus(e.Delivered("message/1", "t", 9, is_intact=False))),
    ("corrupt value", plus(step("order/1", "ship", "pack z"))),
    ("resurrected", plus(e.Delivered("charge/1", "task of charge/1", 11))),
    ("not deduplicated", plus(e.Deduplicated("charge/1", ("a", "b")))),
    ("not cancelled", plus(e.Cancelled("charge/1"))),
    ("limit exceeded", plus(synced(0.5))),
    ("rate exceeded", plus(notified(9_600), notified(9_700))),
    ("shared limit exceeded", plus(subscribed("grant_points", 0.6, 5_000))),
    ("shared limit exceeded", plus(subscribed("grant_points", 5, 999))),
    ("tenant's rate exceeded", plus(classified(10_499))),
    ("budget exceeded", plus(e.Ran("/shop/summarize", 0, 999, True))),
    ("wrong retry", plus(e.Attempted("failing/2", 3, 0))),
    ("wrong retry", plus(e.Attempted("failing/2", 1, 0, is_dead=True))),
    ("wrong retry", plus(e.Attempted("failing/2", 1, 0), e.Attempted("failing/2", 2, 5_999))),
    ("wrong schedule", plus(e.Reported("acme", 5, "b"))),
    ("wrong schedule", plus(e.Reported("acme", 6, "b"))),
    ("wrong schedule", plus(e.Scheduled("beta", 5))),
    ("tick repeated", plus(tick(5_000, late_ms=20))),
    ("tick missed", [*without(tick(10_000, 5_500)), tick(10_000, 4_000)]),
    ("tick missed", without(tick(20_000, app="/steady"))),
    ("out of order", plus(e.Delivered("fifo/0", "task of fifo/0", 9))),
    ("step has two results", plus(step("order/1", "pack", "pay b"))),
    ("wrong undo", plus(step("order/1", "refund", "pay a"))),
    ("wrong undo", without(REFUND)),
    ("wrong undo", [*without(REFUND), REFUND]),
    ("broken stream", plus(replace(STREAM, over_http=STREAM.over_http[1:]))),
    ("broken stream", plus(replace(STREAM, in_python=SKIPPING, over_http=SKIPPING))),
    ("wrong output", plus(streamed(*run("a", 3), *run("b")))),
    ("wrong output", plus(streamed(*run("a", 3)[::2], None, *run("b")))),
    ("wrong output", plus(streamed(*run("b", CHUNKS - 1)))),
    ("wrong output", plus(streamed(*run("b"), None, *run("c")))),
    ("wrong fork", plus(e.Forked("quote/2", 1, ["f", "g"], ["a"], ["b"]))),
    ("wrong fork", plus(e.Forked("quote/2", 1, ["f"], ["a"], ["a"]))),
    ("wrong fork", plus(e.Forked("quote/2", 2, ["f"], ["a", "b"], ["c", "d"]))),
    ("wrong update", plus(e.Updated("cart/2", ["0 a"], ["0 b"], ["0 a"]))),
    ("wrong update", plus(e.Updated("cart/2", ["0 a"], ["0 a"], ["0 a", "0 b"]))),
    ("wrong rollback", plus(e.RolledBack("held/2", False))),
    ("wrong rollback", plus(step("held/1", "label", release=2))),
    ("full disk", plus(e.DiskFilled(20, 40, False, True))),
    ("full disk", plus(e.DiskFilled(20, 40, True, False))),
    ("full disk", plus(e.DiskFilled(30, 50, True, True))),
    ("wrong history", plus(e.Searched("charge/3", "x", [], False))),
    ("wrong history", plus(e.Searched("charge/3", "x", ["y"], True))),
    ("wrong history", plus(e.Searched("charge/3", "x", ["x", "x"], False))),
    ("backup failed", plus(e.Restored(2, 3, [], []))),
    ("backup failed", plus(e.Restored(11, 12, ["large/1"], []))),
    ("backup failed", plus(e.Restored(2, 3, ["large/1"], ["large/2"]))),
    ("long log", plus(e.LogMeasured(11, 10), e.LogMeasured(0, 10))),
    ("keeps growing", plus(*memory(lambda at: 80 + at / 120 + at % 300))),
    ("keeps growing", plus(*memory(lambda at: 500 + at / 120))),  # beside a large state
    *((kind, plus(e.Finding(f"{kind}: seen during the run")))
      for kind in ("workflow failed", "starved", "wrong batch", "wrong document", "replicas differ", "no progress",
                   "worker crashed", "wrong backlog", "blocked by a node")),
]  # fmt: skip


def test_check_passes_a_correct_run_with_evidence_for_each_guarantee() -> None:
    findings, evidence = check(Events(CORRECT))
    assert findings == []
    assert [it.text for it in GUARANTEES if not evidence[it.evidence]] == []


@pytest.mark.parametrize(("kind", "events"), DOCTORED, ids=[kind for kind, _ in DOCTORED])
def test_check_finds_the_violation_in_a_doctored_run(kind: str, events: list[Event]) -> None:
    findings, _ = check(Events(events))
    assert {finding.partition(":")[0] for finding in findings} == {kind}


@pytest.mark.parametrize(
    ("batches", "is_ordered"),
    [(((6, 9), (6, 9)), True), (((6,), (9,), (6,)), False), (((6, 12), (9,)), False)],
)
def test_check_lets_only_a_fifo_batch_be_delivered_again(
    batches: tuple[tuple[int, ...], ...], is_ordered: bool
) -> None:
    deliveries = [
        e.Delivered(f"fifo/{number}", f"task {number}", began_s, at_s=began_s)
        for began_s, batch in enumerate(batches, 20)
        for number in batch
    ]
    findings, _ = check(Events([*CORRECT, *deliveries]))
    assert any(finding.startswith("out of order") for finding in findings) != is_ordered


@pytest.mark.parametrize(
    ("user", "is_correct"), [("refund", True), ("pack", False)], ids=["an undo", "the body"]
)
def test_check_allows_discarded_output_unless_the_body_has_used_the_result(
    user: str, is_correct: bool
) -> None:
    output = [
        e.Output("chunk", 1, "2", "order/3 pay a 0"),
        e.Output("discard", 2, "2"),
        e.Output("end", 2),
    ]
    order = [step("order/3", user, "pay a"), e.Streamed("order/3", output, output)]
    findings, _ = check(Events([*CORRECT, *order]))
    assert any(finding.startswith("wrong output") for finding in findings) != is_correct


def test_doctored_runs_violate_every_guarantee() -> None:
    assert {guarantee_of(f"{kind}:", GUARANTEES) for kind, _ in DOCTORED} == set(GUARANTEES)


def test_check_has_no_trends_in_a_short_run() -> None:
    short = [replace(it, at_s=600) if isinstance(it, e.LoadEnded) else it for it in CORRECT]
    assert check(Events(short))[1]["trends"] == 0


@pytest.mark.parametrize(
    ("events", "code", "verdict"),
    [
        (CORRECT, 0, "PASSED: 37 guarantees held under 2 faults"),
        (plus(e.Acknowledged("<b>")), 1, "FAILED"),
        ([*CORRECT[:-1], e.Acknowledged("<b>")], 3, "INCONCLUSIVE"),  # not drained, so not lost
        ([], 3, "INCONCLUSIVE"),
    ],
)
def test_conclude_ends_with_the_verdict(
    events: list[Event], code: int, verdict: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert conclude(Events(events), tmp_path, "") == code
    assert capsys.readouterr().out.splitlines()[-1].startswith(verdict)


def test_events_read_ignores_an_incomplete_last_line(tmp_path: Path) -> None:
    path, event = tmp_path / "events.jsonl", e.Acknowledged("charge/1")
    e.record(path, event)
    path.write_bytes(path.read_bytes() + b'{"type":"Ack')
    assert Events.read(path)[e.Acknowledged] == [event]


def test_trends_need_a_warm_up_in_which_each_schedule_runs() -> None:
    samples = [e.Usage("n1", {MEMORY: min(at, REPORT_S)}, at_s=at) for at in range(0, 2_000, 10)]
    assert [*trends(Events([e.Started("a test", at_s=0), *samples]))] == []


def test_trends_compare_disk_but_not_memory_across_restarts() -> None:
    times = range(0, HOUR_S, 30)
    restarted = [e.Usage("n5", {MEMORY: at, DISK: at}, pid=at // 300, at_s=at) for at in times]
    growing = [it for it in trends(Events([*CORRECT, *restarted])) if it.keeps_growing]
    assert [(it.resource, it.process) for it in growing] == [(DISK, "n5")]


def test_idle_consumers_after_the_load_are_no_write_pause() -> None:
    writes = [e.Request("tasks", "claim", 0, "done", at_s=at_s) for at_s in (8, 11, 13, 15)]
    result = result_of(Events([*writes, e.LoadEnded(END_MS, at_s=10)]), [])
    assert result.gaps == [Gap(3, frozenset(), 8)]


@pytest.mark.parametrize("node", ["n1", "m1"], ids=["original", "replacement"])
def test_describe_pauses_shows_only_what_was_logged_then(node: str, tmp_path: Path) -> None:
    line = '{"event": "late", "ms": 9, "ts": "1970-01-01T00:00:%dZ"}\n'
    (tmp_path / f"{node}.log").write_text(line % 28 + line % 32 + line % 34 + '{"eve')
    started = e.Started("a test", unix_s=20, at_s=100)
    assert [*describe_pauses([Gap(2, frozenset(), 110)], started, tmp_path)] == [
        "writes paused for 2.0 s after 10 s (no fault)",
        f"  {node} +2.0 s  late ms=9",
    ]
