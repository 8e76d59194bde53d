"""Log time under clocks that jump, stop and disagree."""

import itertools

import pytest
from tests.support.virtual.raft_node import EPOCH_MS, NS_PER_MS, FakeClocks

from raftq_cluster.backends.raft.log_clock import SLEW_DIVISOR, LogClock


@pytest.fixture
def clocks():
    return FakeClocks()


def test_log_clock_equals_undisturbed_wall_clock(clocks):
    clock = clocks.clock()
    for _ in range(10):
        clocks.pass_ms(123)
        assert clock.now_ms() == clocks.wall_ms


def test_advance_to_moves_log_clock_forward(clocks):
    clock = clocks.clock()
    clock.advance_to(EPOCH_MS + 60_000)
    assert clock.now_ms() == EPOCH_MS + 60_000


def test_advance_to_never_moves_log_clock_back(clocks):
    clock = clocks.clock()
    clock.advance_to(EPOCH_MS - 60_000)
    assert clock.now_ms() == EPOCH_MS


@pytest.mark.parametrize("jump_ms", [3_600_000, -3_600_000, 10**12, -(10**12)])
def test_log_clock_slews_at_most_one_percent_after_wall_jump(clocks, jump_ms):
    clock = clocks.clock()
    start = clock.now_ms()
    clocks.wall_ms += jump_ms
    clocks.pass_ms(30_000)
    passed = clock.now_ms() - start
    assert abs(passed - 30_000) == 30_000 // SLEW_DIVISOR


def test_log_clock_ahead_of_wall_slows_until_equal(clocks):
    clock = clocks.clock()
    clock.advance_to(EPOCH_MS + 1_000)
    times = []
    for _ in range(110):
        clocks.pass_ms(1_000)
        times.append(clock.now_ms())
    assert all(later > earlier for earlier, later in itertools.pairwise(times))
    assert times[0] == EPOCH_MS + 1_000 + 990
    assert times[-1] == clocks.wall_ms


def test_log_clock_behind_wall_catches_up_without_overshoot(clocks):
    clock = clocks.clock()
    clocks.wall_ms += 1_000
    for _ in range(110):
        clocks.pass_ms(1_000)
        assert clock.now_ms() <= clocks.wall_ms
    assert clock.now_ms() == clocks.wall_ms


def test_log_clock_stands_still_with_monotonic_clock(clocks):
    clock = clocks.clock()
    clocks.wall_ms += 50_000
    assert clock.now_ms() == clock.now_ms() == EPOCH_MS


def test_ahead_of_wall_ms_reports_offset(clocks):
    clock = clocks.clock()
    clock.advance_to(EPOCH_MS + 700)
    assert clock.ahead_of_wall_ms() == 700
    clocks.wall_ms += 1_000
    assert clock.ahead_of_wall_ms() == -300


def test_log_clock_defaults_to_real_clocks():
    clock = LogClock()
    first = clock.now_ms()
    assert 0 <= clock.now_ms() - first < 1_000


def test_log_clock_does_not_drift_while_following_log(clocks):
    clock = clocks.clock()
    for _ in range(50):
        clocks.pass_ms(100)
        log_ms = clocks.wall_ms
    clock.advance_to(log_ms)  # what another node stamped just now
    assert clock.now_ms() == log_ms


def test_follow_adopts_earlier_leader_time(clocks):
    clock = clocks.clock()
    clocks.pass_ms(10)
    clock.follow((EPOCH_MS - 86_400_000) * NS_PER_MS, 2 * NS_PER_MS)
    assert clock.now_ms() == EPOCH_MS - 86_400_000


def test_follow_ignores_offset_within_uncertainty(clocks):
    clock = clocks.clock()
    clock.follow((EPOCH_MS - 2) * NS_PER_MS, 2 * NS_PER_MS)
    assert clock.now_ms() == EPOCH_MS


def test_follow_continues_smoothly_from_leader_time(clocks):
    clock = clocks.clock()
    clock.follow((EPOCH_MS + 86_400_000) * NS_PER_MS, 0)
    clocks.pass_ms(30_000)
    passed_ms = clock.now_ms() - EPOCH_MS - 86_400_000
    assert 30_000 * (1 - 1 / SLEW_DIVISOR) <= passed_ms <= 30_000 * (1 + 1 / SLEW_DIVISOR)
