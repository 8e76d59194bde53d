"""Estimating clock offsets, and deciding which clocks are off."""

import pytest

from raftq_cluster.backends.raft.checks.clock_offsets import (
    FRESH_S,
    OFF,
    OK,
    SPLIT,
    UNKNOWN,
    ClockOffsets,
    ClockReport,
    LocalClock,
)

SKEW_MS = 500
EPOCH_US = 1_700_000_000_000_000
DAY_MS = 86_400_000


class World:
    """Nodes with the given clock offsets and network delays, in ms."""

    def __init__(self, **offsets_ms):
        self.us = 5_000_000_000
        self.offsets_ms = offsets_ms
        self.boards = {id_: ClockOffsets(id_, SKEW_MS) for id_ in offsets_ms}

    def now(self, id_):
        boot_us = 1_000_000 * sum(map(ord, id_))  # no two monotonic clocks agree
        wall_us = EPOCH_US + self.us + 1_000 * self.offsets_ms[id_]
        return LocalClock(self.us + boot_us, wall_us, wall_us)

    def send(self, source, target, way_ms=1.0):
        told = self.boards[source].status_fields(self.now(source), is_established=False)
        self.us += round(way_ms * 1_000)
        return self.boards[target].on_status(source, told, self.now(target))

    def exchange(self, one, other, there_ms=1.0, back_ms=1.0):
        self.send(one, other, there_ms)
        self.us += 70_000  # it replies with its next report
        self.send(other, one, back_ms)
        self.send(one, other, there_ms)

    def meet(self, *ids):
        ids = ids or tuple(self.boards)
        for number, one in enumerate(ids):
            for other in ids[number + 1 :]:
                self.exchange(one, other)

    def state(self, id_, of=None, voters=None):
        members = list(self.boards)
        verdict = self.boards[id_].classify(members, voters or members, self.now(id_))
        return verdict.state_of(of or id_)

    def offset_ms(self, id_, of):
        members = list(self.boards)
        return self.boards[id_].classify(members, members, self.now(id_)).offsets_ms.get(of)


def test_clock_state_is_ok_when_clocks_agree():
    world = World(n1=0, n2=120, n3=-80)
    world.meet()
    assert {world.state(one, of=other) for one in world.boards for other in world.boards} == {OK}


@pytest.mark.parametrize("offset_ms", [DAY_MS, -DAY_MS, 2_000, -2_000, 700])
def test_clock_state_is_off_on_all_nodes_for_skewed_clock(offset_ms):
    world = World(n1=0, n2=offset_ms, n3=10)
    world.meet()
    for id_ in world.boards:
        assert [world.state(id_, of=other) for other in world.boards] == [OK, OFF, OK]


def test_clock_offset_is_relative_to_median_of_voters():
    world = World(n1=0, n2=60_000, n3=10)
    world.meet()
    for id_ in world.boards:
        assert world.offset_ms(id_, "n2") == pytest.approx(59_990, abs=3)


def test_clock_state_tolerates_uncertainty_of_slow_link():
    world = World(n1=0, n2=900, n3=0)
    world.meet("n1", "n3")
    world.exchange("n1", "n2", there_ms=1.0, back_ms=801.0)
    world.exchange("n2", "n3", there_ms=801.0, back_ms=1.0)
    assert world.state("n1", of="n2") == OK
    world.meet("n1", "n2")
    assert world.state("n1", of="n2") == OFF


@pytest.mark.parametrize(("there_ms", "back_ms"), [(1, 1), (300, 1), (1, 300), (150, 150)])
def test_clock_state_has_no_false_positive_on_asymmetric_link(there_ms, back_ms):
    world = World(n1=0, n2=0, n3=0)
    for one, other in (("n1", "n2"), ("n1", "n3"), ("n2", "n3")):
        world.exchange(one, other, there_ms, back_ms)
    assert [world.state(id_) for id_ in world.boards] == [OK] * 3


def test_clock_state_is_split_when_only_two_differing_clocks_are_known():
    world = World(n1=0, n2=60_000, n3=0)
    world.meet("n1", "n2")
    assert [world.state("n1"), world.state("n2")] == [SPLIT, SPLIT]


def test_clock_state_is_split_when_all_clocks_differ():
    world = World(n1=0, n2=60_000, n3=-60_000)
    world.meet()
    assert [world.state(id_) for id_ in world.boards] == [SPLIT] * 3


@pytest.mark.parametrize(
    "offsets_ms",
    [
        (0, 0, 0, 9_000, -9_000),
        (0, 400, 800, 1_200, 1_600),
        (0, 0, 0, 0, 0),
        (0, 0, 0, 5_000, 5_000),
    ],
)
def test_clock_state_is_never_off_for_majority(offsets_ms):
    world = World(**{f"n{number}": ms for number, ms in enumerate(offsets_ms)})
    world.meet()
    states = [world.state(id_) for id_ in world.boards]
    assert states.count(OFF) <= 2


def test_clock_state_is_off_for_agreeing_minority():
    world = World(n1=0, n2=0, n3=0, n4=DAY_MS, n5=DAY_MS)
    world.meet()
    assert [world.state(id_) for id_ in world.boards] == [OK, OK, OK, OFF, OFF]


def test_clock_state_is_unknown_without_majority():
    world = World(n1=0, n2=0, n3=0)
    assert world.state("n1") == UNKNOWN
    world.meet("n1", "n2")
    assert world.state("n1") == OK


def test_clock_state_is_ok_for_single_node():
    world = World(n1=0)
    assert world.state("n1") == OK


def test_clock_state_covers_learner_without_counting_it():
    world = World(n1=0, n2=0, n3=0, n4=DAY_MS)
    world.meet()
    assert world.state("n1", of="n4", voters=["n1", "n2", "n3"]) == OFF
    assert world.state("n4", voters=["n1", "n2", "n3"]) == OFF


def test_clock_state_becomes_unknown_with_stale_readings():
    world = World(n1=0, n2=0)
    world.meet()
    world.us += round(FRESH_S * 1e6) + 1_000_000
    assert world.state("n1") == UNKNOWN


def test_clock_state_detects_own_jump_immediately():
    world = World(n1=0, n2=0, n3=0)
    world.meet()
    world.offsets_ms["n1"] = DAY_MS
    assert world.state("n1") == OFF


def test_on_status_replies_once_to_new_peer():
    world = World(n1=0, n2=0)
    assert world.send("n1", "n2")
    assert world.send("n2", "n1")
    assert not world.send("n1", "n2")
    assert [world.state("n1"), world.state("n2")] == [OK, OK]


def test_on_status_ignores_echo_for_earlier_process():
    world = World(n1=0, n2=DAY_MS)
    world.send("n1", "n2")
    world.us += 1_000
    world.boards["n1"] = ClockOffsets("n1", SKEW_MS)
    world.boards["n1"].status_fields(world.now("n1"), is_established=False)
    world.send("n2", "n1")
    assert world.offset_ms("n1", "n2") is None


@pytest.mark.parametrize("echo", [(2**64, -1), (2**64, 0), (0, 0)])
def test_on_status_ignores_implausible_echo(echo):
    world = World(n1=0, n2=0)
    world.boards["n1"].status_fields(world.now("n1"), is_established=False)
    world.boards["n1"].on_status("n2", ClockReport(1, 1, 1, {"n1": echo}, False), world.now("n1"))
    assert world.state("n1") == UNKNOWN
