"""Which failures of the application are violations."""

from collections import Counter

import pytest
from tests.chaos.application import Application, Call
from tests.chaos.availability import Span
from tests.chaos.rounds import excused_spans
from tests.checkers import history

S = 1_000_000_000
FAILED = Call("job", S, S, 6 * S, "Unavailable()", is_retryable=True)
SLOW = Call("job", S, S, 20 * S)
SPLIT, OUTAGE = Span(0, 5 * S, "split"), Span(0, 40 * S, "outage")


def findings_of(call, spans, excused):
    application = Application([call])
    delays = application.delays(spans, excused)
    return [*application.findings(spans), *(delay.finding for delay in delays)]


@pytest.mark.parametrize(
    ("call", "spans", "kinds"),
    [
        (FAILED, [], ["call failed"]),
        (FAILED, [SPLIT], ["call failed"]),
        (SLOW, [SPLIT, Span(8 * S, 9 * S, "kill")], ["call paused"]),
        (FAILED, [OUTAGE], []),
        (FAILED._replace(is_retryable=False), [OUTAGE], ["call failed"]),
    ],
)
def test_findings_excuse_only_retryable_errors_during_outages(call, spans, kinds):
    findings = findings_of(call, spans, excused_spans(spans, is_single_fault=True))
    assert [finding.partition(":")[0] for finding in findings] == kinds


@pytest.mark.parametrize(
    ("fault", "write_ns", "is_excused"),
    [("slow", S, True), ("slow", 6 * S, False), ("delay", S, False)],
)
def test_large_write_excuses_an_error_only_on_a_link_with_little_bandwidth(
    fault, write_ns, is_excused
):
    spans, write = (
        [Span(0, 5 * S, fault)],
        history.Call("large1", "modify", write_ns, ended_ns=7 * S),
    )
    excused = excused_spans(spans, [write], is_single_fault=True)
    assert any(findings_of(FAILED, spans, excused)) != is_excused


def test_findings_report_repeated_work_even_after_an_outage():
    findings = Application(runs=Counter(a=1, b=2)).findings([OUTAGE])
    assert list(findings) == ["repeated work: b ran 2 times"]


@pytest.mark.parametrize(
    ("starts", "is_reordered"),
    [("0012", False), ("00", False), ("0102", True), ("021", True), ("02", True), ("12", True)],
)
def test_findings_report_reordered_strict_group_even_after_an_outage(starts, is_reordered):
    application = Application()
    for position in starts:
        application.read(f'["start", "a", {position}]\n["start", "b", 0]')
    kinds = [it.partition(":")[0] for it in application.findings([OUTAGE])]
    assert kinds == ["reordered"] * is_reordered


@pytest.mark.parametrize(
    ("jobs", "kinds"), [("bb", []), ("", ["message missed"]), ("bc", ["message doubled"])]
)
def test_findings_require_one_job_for_each_message_and_subscriber(jobs, kinds):
    application = Application()
    application.read('["drained"]\n["published", 7]\n["copy", "audit", 7, "a"]')
    for job in jobs:
        application.read(f'["copy", "ledger", 7, "{job}"]')
    assert [it.partition(":")[0] for it in application.findings([])] == kinds


def test_findings_report_job_that_has_not_run_after_healing():
    application = Application()
    application.read('["run", "a"]\n["enqueued", "a", "b"]')
    assert list(application.findings([])) == []  # another finding has cut the round short
    application.exit_code = None
    assert "starved: b had not run 90 s after healing" in application.findings([OUTAGE])
