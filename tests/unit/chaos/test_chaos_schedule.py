"""The schedule of a chaos run injects every kind of fault."""

from collections import Counter

from tests.chaos.faults.schedule import FAULTS, plan
from tests.chaos.options import ROUND_S

NAMES = list(FAULTS)


def test_plan_uses_every_fault_kind_before_repeating() -> None:
    names = [fault.name for faults in plan(3, 5, NAMES, 10) for fault in faults]
    for start in range(0, len(names) - len(NAMES), len(NAMES)):
        assert Counter(names[start : start + len(NAMES)]) == Counter(NAMES)


def test_plan_isolates_the_leader_first() -> None:
    assert {plan(seed, 3, NAMES, 1)[0][0].name for seed in range(20)} == {"isolate_leader"}


def test_plan_orders_faults_within_round() -> None:
    for faults in plan(5, 3, NAMES, 6):
        times = [fault.at_s for fault in faults]
        assert times == sorted(times)
        assert 0 < times[0] <= times[-1] < ROUND_S
