"""What the simulation's generator plans."""

from collections import Counter
from random import Random

import pytest
from tests.simulation.faults.schedule import FAULTS, PROFILES, TARGET_STATES, plan
from tests.simulation.states import IMPOSSIBLE


@pytest.fixture(scope="module")
def plans():
    return [plan(Random(seed), 1.0, 60.0)[1] for seed in range(900)]


def test_plan_covers_every_possible_fault_and_state(plans):
    waiting = {(fault.name, fault.state) for planned in plans for fault in planned if fault.state}
    possible = {(fault, state) for fault in FAULTS for state in TARGET_STATES} - IMPOSSIBLE
    assert possible - waiting == set()


def test_every_fault_of_a_profile_is_known_and_happens(plans):
    assert {name for _, _, names in PROFILES for name in names} == set(FAULTS)
    counts = Counter(fault.name for planned in plans for fault in planned)
    assert min(counts[name] for name in FAULTS) > 50
