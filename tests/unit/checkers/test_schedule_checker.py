"""The checker of schedules finds planted violations, and accepts whatever an unknown outcome can explain."""

import math

import pytest
from tests.checkers.history import DONE, REFUSED, UNKNOWN
from tests.checkers.schedules import Run, ScheduleCall, ScheduleHistory, Shape, Stamp, violations

Event = ScheduleCall | Run
SHAPE = Shape("k")


def call(verb: str, at_s: float, definition: int | None = None, **fields: object) -> ScheduleCall:
    """Return a call that takes 10 ms. In these tests, a nanosecond of the clients is a millisecond of log time."""
    at_ms = round(at_s * 1_000)
    return ScheduleCall(
        "k", verb, at_ms, at_ms + 10, **{"status": DONE, "definition": definition, **fields}
    )  # type: ignore[arg-type]


def run(
    at_s: float, definition: int = 1, *, late_s: float = 0.01, for_s: float = 0.1, id_: str = "r"
) -> Run:
    created_ms = round((at_s + late_s) * 1_000)
    return Run(
        f"{id_}{created_ms}",
        "k",
        definition,
        round(at_s * 1_000),
        created_ms,
        created_ms + for_s * 1_000,
    )


def kinds(events: list[Event], shape: Shape = SHAPE, healed_s: float = math.inf) -> set[str]:
    """Return the kinds of violations of a schedule that was set to the definition 1 at first."""
    calls = [call("set", 0.2, 1), *(it for it in events if isinstance(it, ScheduleCall))]
    stamps = [Stamp(at_ms, at_ms, at_ms) for at_ms in range(50, 20_000, 100)]
    runs = [it for it in events if isinstance(it, Run)]
    history = ScheduleHistory([shape], stamps, calls, runs, healed_s * 1_000)
    return {it.partition(":")[0] for it in violations(history)}


VIOLATIONS: list[tuple[str, list[Event]]] = [
    ("time run twice", [run(1), run(1, late_s=0.5)]),
    ("time run twice", [call("trigger", 0.5, status=UNKNOWN), run(1), run(1, late_s=0.2), run(1, late_s=0.4)]),
    ("time run twice", [run(1), run(1, late_s=0.2), call("trigger", 1.5, status=UNKNOWN)]),
    ("run without a time", [run(1, late_s=-0.1)]),
    ("run without a time", [call("trigger", 0.5, status=REFUSED), run(0.5)]),
    ("run without a time", [call("trigger", 0.5, run_id="r510"), run(0.5), run(0.7)]),
    ("run lost", [call("trigger", 0.5, run_id="other")]),
    ("outdated arguments", [call("set", 0.5, 2), run(1, 1)]),
    ("outdated arguments", [call("set", 0.5, 2, status=REFUSED), run(1, 2)]),
    ("outdated arguments", [run(1, 2), call("set", 1.5, 2)]),
    ("outdated arguments", [call("set", 0.5, 2), call("trigger", 0.7, run_id="r710"), run(0.7, 1)]),
    ("deleted schedule ran", [call("delete", 0.5), run(1)]),
    ("paused schedule ran", [call("pause", 0.5), run(1)]),
    ("paused schedule ran", [call("pause", 0.5), call("set", 0.7, 2), run(1, 2)]),
    ("paused schedule ran", [call("pause", 1.2), run(1, late_s=0.5)]),
    ("paused schedule ran", [call("pause", 0.5), call("resume", 1.5), run(1, late_s=0.6)]),
    ("schedule change lost", [call("get", 0.5, None)]),
    ("schedule change lost", [call("set", 0.4, 2), call("pause", 0.5), call("get", 0.8, 1, is_paused=True)]),
    ("schedule change lost", [call("pause", 0.4), call("resume", 0.5), call("get", 0.8, 1, is_paused=True)]),
    ("time missed", [run(1), run(5)]),
    ("time missed", [run(1), call("set", 9.5, 2), run(10, 2)]),
    ("time missed", [call("pause", 0.5), call("resume", 3.5), run(9)]),
]  # fmt: skip

VALID: list[list[Event]] = [
    [run(1), call("set", 1.5, 2), run(2, 2), call("pause", 2.5), call("resume", 7.5), run(8, 2)],
    [run(1, late_s=9), run(11)],  # an outage
    [run(1, for_s=9), run(11)],  # no worker
    [call("pause", 9.5), call("resume", 10.5), run(11)],  # the pause has dropped an overdue run
    [call("pause", 0.3), call("delete", 0.5), call("set", 0.7, 2), run(1, 2)],
    [call("pause", 0.3), call("trigger", 0.5, run_id="r510"), run(0.5)],
    [call("set", 0.995, 2), run(1, 1)],  # during the call, either is in force
    [call("set", 0.995, 2), run(1, 2)],
    [call("set", 0.5, 2, status=UNKNOWN), run(1, 1), call("set", 1.5, 3), run(2, 3), run(3, 2)],
    [call("delete", 0.5, status=UNKNOWN), run(1), call("get", 5, None)],
    [call("pause", 0.5, status=UNKNOWN), run(1), call("resume", 8.5), run(9)],
    [call("resume", 0.3, status=UNKNOWN), call("pause", 0.5), run(4)],
    [call("trigger", 0.3, status=UNKNOWN), call("delete", 0.5), run(0.3, late_s=2)],
    [call("trigger", 0.3, status=UNKNOWN), run(1), run(1, late_s=0.2)],
]  # fmt: skip


@pytest.mark.parametrize(("kind", "events"), VIOLATIONS)
def test_violations_finds_a_planted_violation(kind: str, events: list[Event]) -> None:
    assert kinds(events) == {kind}


@pytest.mark.parametrize("events", VALID)
def test_violations_accepts_a_valid_history(events: list[Event]) -> None:
    assert kinds(events) == set()


def test_violations_requires_a_live_schedule_to_run_after_the_faults() -> None:
    assert kinds([run(1), call("get", 9, 1)], healed_s=1.5) == {"schedule stopped"}
    assert kinds([run(1), run(2), call("get", 9, 1)], healed_s=1.5) == set()
    assert kinds([call("pause", 0.5), call("get", 9, 1, is_paused=True)], healed_s=1.5) == set()


def test_violations_counts_a_time_once_whatever_its_jitter() -> None:
    assert kinds([run(1.1), run(2.3)], Shape("k", 400)) == set()
    assert kinds([run(1.1), run(1.3)], Shape("k", 400)) == {"time run twice"}


def test_violations_finds_open_runs_of_a_schedule_without_overlap() -> None:
    assert kinds([run(1, for_s=1.5), run(2)], Shape("k", overlap=False)) == {"runs overlap"}
    assert kinds([run(1, for_s=1), run(2)], Shape("k", overlap=False)) == set()
