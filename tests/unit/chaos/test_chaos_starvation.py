"""A delay is a violation, unless other programs starved the harness of CPU at that time."""

import time
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.chaos import report, starvation
from tests.chaos.application import Call
from tests.chaos.availability import Span
from tests.chaos.guarantees import Verdict
from tests.chaos.rounds import Round
from tests.chaos.starvation import Sample
from tests.chaos.timeline import Timeline
from tests.checkers import history

S = 1_000_000_000
# One second of a machine: the share of it in which the harness waited, and the cores that other programs used.
IDLE, BUSY, OWN_LOAD, SPARE_CORES = (0.0, 0.0), (0.8, 1.5), (0.8, 0.1), (0.01, 6.0)
TIME_CHECKS = {
    "Writes resume within 10 s of a failover",
    "No call of an App fails under a single fault",
    "A single fault delays no job by over 8 s",
}


def set_load(monkeypatch, seconds, from_ns=0):
    samples = [Sample(from_ns, 0, 0, 0.0)]
    for share, cores in seconds:
        at_ns, running_ns, waiting_ns, others_s = samples[-1]
        waited_ns = int(share * S)
        samples.append(
            Sample(at_ns + S, running_ns + S - waited_ns, waiting_ns + waited_ns, others_s + cores)
        )
    monkeypatch.setattr(starvation, "samples", samples)


def slow_failover(folder: Path, *more_calls: Call) -> report.Conclusion:
    """Evaluate the round that the mutant ``elect_late`` causes: nothing is written from second 20 to second 32."""
    round_ = Round(1, 1, Mock(nodes={}), folder, lambda _line: None, Timeline())
    round_._context.is_single_fault = round_._load.is_listed = True
    round_._spans.append(Span(20 * S, 32 * S, "isolate_leader"))
    round_._load.history.calls += [
        history.Call("c", "renew", at_s * S, ended_ns=at_s * S, status=history.DONE)
        for at_s in (20, 32)
    ]
    round_._application.calls += [
        Call("job", 20 * S, 20 * S, 32 * S),
        Call("batch", 21 * S, 21 * S, 26 * S, "Unavailable()", is_retryable=True),
        *more_calls,
    ]
    round_.result.counts.update(Counter({"acknowledged inserts": 5}))
    round_._evaluate()
    return report.conclusion([round_.result])


def checks_with(status: str, conclusion: report.Conclusion) -> set[str]:
    return {text for found, text, _ in conclusion.checks if found == status}


@pytest.mark.parametrize(
    "load",
    [[], [IDLE] * 60, [OWN_LOAD] * 60, [SPARE_CORES] * 60, [BUSY] * 20 + [IDLE] * 12 + [BUSY] * 28],
    ids=["not measured", "idle", "own load", "spare cores", "busy at other times"],
)
def test_slow_failover_fails_unless_starved(load, monkeypatch, tmp_path):
    set_load(monkeypatch, load)
    conclusion = slow_failover(tmp_path)
    assert conclusion.verdict is Verdict.FAILED
    assert checks_with("VIOLATED", conclusion) == TIME_CHECKS
    assert "No acknowledged task is lost" in checks_with("ok", conclusion)


def test_slow_failover_is_not_tested_while_starved(monkeypatch, tmp_path):
    set_load(monkeypatch, [IDLE] * 20 + [BUSY] * 12 + [IDLE] * 28)
    conclusion = slow_failover(tmp_path)
    assert conclusion.verdict is Verdict.PASSED
    assert {text for _, text, why in conclusion.checks if "starved" in why} == TIME_CHECKS
    assert checks_with("not tested", conclusion) >= TIME_CHECKS
    assert "No acknowledged task is lost" in checks_with("ok", conclusion)


def test_starvation_does_not_excuse_a_wrong_result(monkeypatch, tmp_path):
    set_load(monkeypatch, [BUSY] * 60)
    conclusion = slow_failover(tmp_path, Call("job", S, S, 20 * S, "a wrong result"))
    assert checks_with("VIOLATED", conclusion) == {"No call of an App fails under a single fault"}


@pytest.mark.parametrize(("before", "now", "factor"), [(BUSY, IDLE, 1), (IDLE, BUSY, 4)])
def test_patience_follows_the_recent_load(before, now, factor, monkeypatch):
    set_load(monkeypatch, [before] * 30 + [now] * 30, time.monotonic_ns() - 45 * S)
    assert starvation.patience() == factor
