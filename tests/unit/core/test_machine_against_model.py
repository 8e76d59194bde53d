"""The machine and the model go through the same entries, and never disagree."""

from collections.abc import Sequence
from random import Random
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from tests.support.samples import bounded
from tests.support.state_machine.machine_pair import Pair, apply

from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.tables.indexes import timers

pytestmark = pytest.mark.adds_no_coverage

FEW_IDS = tuple(f"t{number}" for number in range(8))
MANY_IDS = tuple(f"t{number}" for number in range(300))


class MachineAndModel(RuleBasedStateMachine):
    """A pair that hypothesis drives, and makes small when it disagrees."""

    def __init__(self) -> None:
        super().__init__()
        self.data: Any = None
        self.pair = Pair(lambda items: self.data.draw(st.sampled_from(items)), FEW_IDS)

    @initialize(data=st.data(), seed=st.integers(0, 2**64 - 1))
    def begin(self, data: st.DataObject, seed: int) -> None:
        self.entry(data, seed)

    @rule(data=st.data(), seed=st.integers(0, 2**64 - 1))
    def entry(self, data: st.DataObject, seed: int) -> None:
        self.data = data
        self.pair.entry(seed)

    @precondition(lambda self: self.pair.snapshot is None)
    @rule(chunk_records=st.integers(1, 5))
    def begin_snapshot(self, chunk_records: int) -> None:
        self.pair.begin_snapshot(chunk_records)

    @precondition(lambda self: self.pair.snapshot is not None)
    @rule(chunks=st.integers(1, 4))
    def read_snapshot(self, chunks: int) -> None:
        self.pair.read_snapshot(chunks)

    @precondition(lambda self: self.pair.snapshot is not None)
    @rule()
    def abandon_snapshot(self) -> None:
        self.pair.abandon_snapshot()

    @precondition(lambda self: self.pair.snapshot is not None)
    @rule()
    def go_on_from_snapshot(self) -> None:
        self.pair.go_on_from_snapshot()

    @invariant()
    def all_agree(self) -> None:
        self.pair.all_agree()

    def teardown(self) -> None:
        self.pair.replay()


class TestMachineAndModel(MachineAndModel.TestCase):  # type: ignore[misc,name-defined] # made at run time
    settings = settings(max_examples=bounded(15, 100))


def walk(seed: int, entries: int, ids: Sequence[str]) -> Pair:
    """Go through a long log, snapshots now and then, and compare after every entry."""
    random = Random(seed)
    pair = Pair(random.choice, ids)
    for _ in range(entries):
        pair.entry(random.getrandbits(64))
        pair.all_agree()
        if pair.snapshot is None:
            if random.randrange(20) == 0:
                pair.begin_snapshot(random.randrange(1, 9))
        elif random.randrange(10) == 0:
            random.choice((pair.go_on_from_snapshot, pair.abandon_snapshot))()
        else:
            pair.read_snapshot(random.randrange(3))
    pair.replay()
    return pair


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(bounded(2, 8)))
def test_machine_matches_model_over_few_tasks(seed: int) -> None:
    walk(seed, bounded(300, 2_000), FEW_IDS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(bounded(2, 8)))
def test_machine_matches_model_over_many_tasks(seed: int) -> None:
    walk(seed, bounded(150, 2_000), MANY_IDS)


@pytest.mark.slow
@pytest.mark.parametrize("shift", [0, 5, 13, 40])
def test_machine_is_independent_of_calendar_bucket_width(
    shift: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = walk(7, 300, FEW_IDS).log
    machines = [Machine(), Machine()]
    narrow_or_wide = []
    for machine in machines:
        narrow_or_wide.append([apply(machine, data) for data in log])
        monkeypatch.setattr(timers, "BUCKET_SHIFT", shift)
    assert narrow_or_wide[0] == narrow_or_wide[1]
    assert machines[0].digest() == machines[1].digest()


def test_machine_matches_model_if_requests_have_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(1)
    pair = Pair(random.choice, "abcdef")
    header_of_maker = pair.maker._header

    def with_deadline() -> op.RequestHeader | None:
        header = header_of_maker()
        apply_by_ms = pair.model.now_ms + random.choice((0, 1))
        return header and header._replace(apply_by_ms=apply_by_ms)

    monkeypatch.setattr(pair.maker, "_header", with_deadline)
    for seed in range(200):
        pair.entry(seed)
