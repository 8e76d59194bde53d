"""The schedule of a chaos run injects every kind of fault."""

from collections import Counter

from tests.chaos.faults.schedule import FAULTS, plan
from tests.chaos.options import ROUND_S

NAMES = list(FAULTS)


def test_every_kind_has_its_turn_before_one_comes_again() -> None:
    names = [fault.name for faults in plan(3, 5, NAMES, 10) for fault in faults]
    for start in range(0, len(names) - len(NAMES), len(NAMES)):
        assert Counter(names[start : start + len(NAMES)]) == Counter(NAMES)


def test_faults_come_in_order_and_within_their_round() -> None:
    for faults in plan(5, 3, NAMES, 6):
        times = [fault.at_s for fault in faults]
        assert times == sorted(times)
        assert 0 < times[0] <= times[-1] < ROUND_S
