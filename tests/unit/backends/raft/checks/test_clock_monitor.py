"""How a node reacts to clock skew, with a fake engine."""

from types import SimpleNamespace

import pytest

from raftq_cluster.backends.raft.checks.clock_monitor import LEADERLESS_S, ClockMonitor
from raftq_cluster.backends.raft.checks.clock_offsets import ClockReport
from raftq_cluster.backends.raft.consensus.leader_transfer import MAX_TRANSFEREE_LAG, LeaderTransfer
from raftq_cluster.backends.raft.log_clock import LogClock

EPOCH_NS = 1_700_000_000_000_000_000
DAY_NS = 86_400 * 10**9


class OneOfThree:
    """Node n1, with scripted status reports from n2 and n3."""

    def __init__(self):
        self.seconds = 100.0
        self.wall_ns = EPOCH_NS
        clock = LogClock(lambda: self.wall_ns, lambda: int(self.seconds * 1e9))
        self.watch = ClockMonitor("n1", clock, lambda: self.seconds, max_skew_ms=500)
        self.transfers = []
        self.lag = 0  # entries that the only transferee lacks
        self.consensus = SimpleNamespace(
            leader="n2",
            voters=["n1", "n2", "n3"],
            is_leader=False,
            best_transferee=lambda max_lag: "n3" if self.lag <= max_lag else "",
        )
        members = [SimpleNamespace(id=id_) for id_ in self.consensus.voters]
        self.watch.engine = SimpleNamespace(
            members=members,
            raft=SimpleNamespace(set_round_trip=lambda _round_trip_s: None),
            consensus=self.consensus,
            is_established_leader=False,
            transfer=SimpleNamespace(begin_to_best=self.begin_to_best),
        )

    def lead(self):
        self.consensus.is_leader = self.watch.engine.is_established_leader = True

    def begin_to_best(self, is_eligible, max_lag):
        transfer = LeaderTransfer(self.consensus, None, None, lambda: None, lambda: 0.0)
        self.transfers += filter(None, [transfer.begin_to_best(is_eligible, max_lag)])

    def pass_s(self, seconds):
        self.seconds += seconds
        self.wall_ns += int(seconds * 1e9)

    def hear(self, established=(), **ahead_ns):
        sent_us = self.watch.status_fields().sent_us
        for peer, ns in ahead_ns.items():
            time_us = (EPOCH_NS + int((self.seconds - 100) * 1e9) + ns) // 1_000
            report = ClockReport(1, time_us, time_us, {"n1": (sent_us, 0)}, peer in established)
            self.watch.on_status(peer, report)
        self.watch.tick()


@pytest.fixture
def node():
    return OneOfThree()


def test_may_lead_is_false_before_any_clock_comparison(node):
    assert not node.watch.may_lead()


def test_may_lead_is_true_with_correct_clock(node):
    node.hear(n2=0)
    assert node.watch.may_lead()


def test_may_lead_with_skewed_clock_after_long_leaderless_period(node):
    node.hear(n2=DAY_NS, n3=DAY_NS)
    node.consensus.leader = ""
    assert not node.watch.may_lead()
    node.pass_s(LEADERLESS_S)
    node.hear(n2=DAY_NS, n3=DAY_NS)
    assert node.watch.may_lead()
    node.consensus.leader = "n2"
    assert not node.watch.may_lead()


def test_skewed_leader_transfers_to_node_with_correct_clock(node):
    node.lead()
    node.consensus.leader = "n1"
    node.hear(n2=0, n3=0)
    assert node.transfers == []
    node.wall_ns += DAY_NS
    node.watch.tick()
    assert node.transfers == ["n3"]


def test_skewed_leader_does_not_transfer_to_lagging_node(node):
    node.lead()
    node.consensus.leader = "n1"
    node.lag = MAX_TRANSFEREE_LAG + 1
    node.hear(n2=DAY_NS, n3=DAY_NS)
    assert node.transfers == []
    node.lag = MAX_TRANSFEREE_LAG
    node.watch.tick()
    assert node.transfers == ["n3"]


def test_leader_stays_when_no_majority_of_clocks_agrees(node):
    node.lead()
    node.hear(n2=DAY_NS, n3=-DAY_NS)
    assert node.transfers == []
    assert node.watch.latest.state_of("n1") == "split"


def test_fits_rejects_voter_with_skewed_clock(node):
    node.hear(n2=0, n3=DAY_NS)
    assert [node.watch.is_eligible(id_) for id_ in ("n2", "n3")] == [True, False]


def test_clock_monitor_follows_only_leaders_log_time(node):
    node.hear(n2=DAY_NS, n3=3 * DAY_NS)
    log_ns = node.watch._clock.now_ns()
    assert abs(log_ns - EPOCH_NS - DAY_NS) < 10**9


def test_clock_monitor_adopts_log_time_of_established_peer_at_start(node):
    node.consensus.leader = ""
    node.hear(established=["n3"], n3=-DAY_NS, n2=DAY_NS)
    assert abs(node.watch._clock.now_ns() - EPOCH_NS + DAY_NS) < 10**9
    assert node.watch.status_fields().established


def test_clock_monitor_ignores_log_time_of_fresh_peer(node):
    node.consensus.leader = ""
    node.hear(n2=DAY_NS)
    assert node.watch._clock.now_ns() == EPOCH_NS
    assert not node.watch.status_fields().established


def test_clock_monitor_ignores_reading_from_before_peer_was_established(node):
    node.consensus.leader = ""
    node.hear(n2=DAY_NS)
    without_echo = ClockReport(sent_us=2, wall_us=0, log_us=0, heard={}, established=True)
    node.watch.on_status("n2", without_echo)
    assert node.watch._clock.now_ns() == EPOCH_NS


def test_clock_monitor_ignores_peers_after_following_leader(node):
    node.hear(n2=0)
    node.consensus.leader = ""
    node.hear(established=["n3"], n3=DAY_NS)
    assert node.watch._clock.now_ns() == EPOCH_NS


def test_clock_monitor_ignores_peers_while_leading(node):
    node.lead()
    node.consensus.leader = "n1"
    node.hear(established=["n3"], n3=DAY_NS)
    assert node.watch._clock.now_ns() == EPOCH_NS
    assert node.watch.status_fields().established


def test_clock_monitor_logs_skew_once(node, caplog):
    for _ in range(3):
        node.hear(n2=DAY_NS, n3=DAY_NS)
    (record,) = caplog.records
    assert "off by -86400000 ms" in record.getMessage()
