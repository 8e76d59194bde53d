"""The mutants in the nodes of a run, and the clocks that they see."""

import time
from pathlib import Path

import pytest
from tests.chaos.mutants import MUTANTS, mutated
from tests.chaos.raftqd import WallClock

from raftq_cluster.backends.raft.consensus.consensus import Consensus


def test_wall_clock_offset_is_shared_between_processes(tmp_path: Path) -> None:
    ours, theirs = WallClock(tmp_path / "clock"), WallClock(tmp_path / "clock")
    seen = theirs.shifted(lambda: 1_000)
    assert seen() == 1_000
    ours.set(-400)
    assert seen() == 600
    ours.set(0)
    assert seen() == 1_000


def test_wall_clock_offset_survives_restart(tmp_path: Path) -> None:
    WallClock(tmp_path / "clock").set(77)
    assert WallClock(tmp_path / "clock").shifted(time.time_ns)() > 77
    assert WallClock(tmp_path / "clock").offset_ns() == 77


@pytest.mark.parametrize("bug", sorted(MUTANTS))
def test_mutated_applies_the_mutant_only_inside_its_block(bug: str) -> None:
    before = Consensus.send_round
    with mutated(bug):
        assert (Consensus.send_round is not before) == (bug == "commit_alone")
    assert Consensus.send_round is before
