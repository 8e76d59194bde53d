"""What a run tells at its end: how long nothing was acknowledged, what was done, and what came of it."""

import re
from collections import Counter
from pathlib import Path

from tests.chaos import report
from tests.chaos.availability import Gap, Span, gaps
from tests.chaos.guarantees import GUARANTEES, Verdict, verdict_of
from tests.chaos.options import Options
from tests.chaos.rounds import Result
from tests.checkers import tasks
from tests.checkers.evidence import evidence
from tests.checkers.history import DONE, HARNESS_ERROR, REFUSED, UNKNOWN, Call, History

from raftq_cluster.core.outcomes import Modified

S = 1_000_000_000


def ended(kind: str, at_s: float, status: str = DONE) -> Call:
    return Call("c", kind, 0, ended_ns=int(at_s * S), status=status)


def test_gaps_names_active_faults() -> None:
    history = History(calls=[ended("modify", 1.0), ended("enq", 4.5), ended("claim", 5.0)])
    spans = [Span(0, 2 * S, "kill"), Span(4 * S, 9 * S, "slow"), Span(5 * S, 6 * S, "pause")]
    assert list(gaps(history, spans)) == [Gap(3.5, frozenset({"kill", "slow"}), 1.0)]


def test_gaps_ignores_reads_and_unknown_outcomes() -> None:
    between = [ended("modify", 2.0, UNKNOWN), ended("read", 2.5)]
    history = History(calls=[ended("modify", 1.0), *between, ended("ack", 3.5)])
    assert list(gaps(history, [])) == [Gap(2.5, frozenset(), 1.0)]


def test_statistics_lists_faults_requests_and_outages() -> None:
    result = Result(
        1, [], Counter(kill=2), Counter(slow=1),
        Counter({("taskq", "enq", "done"): 5, ("taskq", "enq", "store_full"): 1}),
        Counter(), [Gap(2.25, frozenset({"kill"}), 0)], 0.5,
    )  # fmt: skip
    text = "\n".join(report.statistics(Options(7, 5), "network namespaces", [result], 60.0))
    assert "5 nodes with network namespaces, seed 7: 1 round in 60 s" in text
    assert "kill                    2        0   2.2 s" in text
    assert "slow                    0        1   under 1 s" in text
    assert "taskq     enq                   done 5, store_full 1" in text
    assert "2.2 s  during kill" in text


def conclusion(*findings: str) -> tuple[Verdict, str]:
    results = [Result(1, list(findings), Counter(kill=2), counts=Counter(leases=7))]
    return verdict_of(results), re.sub(" +", " ", "\n".join(report.conclusion(results).lines()))


def test_conclusion_passes_only_guarantees_with_evidence() -> None:
    verdict, text = conclusion()
    assert verdict is Verdict.PASSED
    assert re.findall("^ok .*", text, re.MULTILINE) == [
        "ok A task has one lease holder at a time leases: 7"
    ]
    assert "not tested No acknowledged task is lost acknowledged inserts: 0" in text
    assert text.endswith(f"held under 2 faults; {len(GUARANTEES) - 1} not tested")


def test_conclusion_does_not_count_a_harness_error_as_a_violation() -> None:
    verdict, text = conclusion(HARNESS_ERROR + "IncompleteRead()")
    assert verdict is Verdict.INCONCLUSIVE
    assert "harness errors: 1" in text
    assert not re.search("^(ok|VIOLATED) ", text, re.MULTILINE)


def test_conclusion_names_the_violated_guarantee_despite_a_harness_error() -> None:
    verdict, text = conclusion("lost: v1 is gone", HARNESS_ERROR + "IncompleteRead()")
    assert verdict is Verdict.FAILED
    assert "VIOLATED No acknowledged task is lost violations: 1" in text
    assert text.endswith("FAILED: 1 guarantee violated")


def test_conclusion_reports_a_violation_of_an_unknown_kind() -> None:
    verdict, text = conclusion("something new")
    assert verdict is Verdict.FAILED
    assert text.count("VIOLATED") == 1


def test_guarantees_cover_every_kind_of_violation_of_the_checkers() -> None:
    source = "".join(path.read_text() for path in Path(tasks.__file__).parent.glob("*.py"))
    kinds = set(re.findall(r'yield \(?f"([a-z ]+):', source))
    only_simulated = {"claimed again", "not drained"}
    assert kinds - {kind for it in GUARANTEES for kind in it.kinds} == only_simulated


def test_evidence_counts_only_requests_with_a_known_outcome() -> None:
    calls = [
        Call("c", "modify", 0, tags=("a", "b"), status=DONE, index=4, outcome=Modified((), ())),
        Call("c", "modify", 0, tags=("c",), status=REFUSED),
        Call("c", "modify", 0, tags=("d",), status=UNKNOWN),
    ]
    history = History(calls, registers={"hard": [(0, 1, None)], "easy": [(0, 1, None)]})
    assert evidence(history, "/few", ["hard"]) == {
        "acknowledged inserts": 2, "failed inserts": 1, "ordered operations": 2,
    }  # fmt: skip
