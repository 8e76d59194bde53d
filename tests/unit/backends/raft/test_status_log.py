"""Each change of the cluster's status is logged once."""

import logging

import pytest

from raftq_cluster.backends.raft.health.status_log import LEADERLESS_S, StatusLog
from raftq_cluster.backends.status import MemberStatus

MIB = 1 << 20


class Cluster:
    """What a node sees of a cluster of three, second by second."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.leader, self.term = "n1", 3
        self.lost: set[str] = set()
        self.last_contact_ms: dict[str, int] = {}
        self.learners: list[str] = []
        self.free_bytes = 100 * MIB
        self.log = StatusLog(lambda: self.now_s)

    def tick(self) -> None:
        self.now_s += 1
        members = [
            MemberStatus(
                id=id_, role="lost" if id_ in self.lost else "follower", peer="", http="", text="",
                applied=0, lag=0, last_contact_ms=self.last_contact_ms.get(id_, 0), version="",
                is_voter=id_ not in self.learners,
            )
            for id_ in ("n1", "n2", "n3", *self.learners)
        ]  # fmt: skip
        self.log.tick(self.leader, self.term, members, self.free_bytes, 64 * MIB)


@pytest.fixture
def seen(caplog: pytest.LogCaptureFixture) -> Cluster:
    caplog.set_level(logging.INFO)
    cluster = Cluster()
    for _ in range(3):
        cluster.tick()
    assert caplog.messages == ["n1 is the leader in term 3"]
    caplog.clear()
    return cluster


def test_status_log_reports_new_leader_once(
    seen: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    seen.leader, seen.term = "n2", 4
    seen.tick()
    seen.tick()
    assert caplog.messages == ["n2 is the leader in term 4"]


def test_status_log_reports_node_loss_and_return(
    seen: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    seen.lost = {"n3"}
    seen.tick()
    seen.tick()
    seen.lost = set()
    seen.tick()
    assert caplog.messages == [
        "n3 is lost: it has exited, is stalled, or is unreachable",
        "n3 is back",
    ]


def test_status_log_reports_long_leaderless_period_with_voter_count(
    seen: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    seen.leader, seen.lost = "", {"n1", "n3"}
    seen.tick()
    assert not any("no leader" in line for line in caplog.messages)
    for _ in range(int(LEADERLESS_S) + 1):
        seen.tick()
    assert caplog.messages[2:] == ["no leader: this node reaches 1 of 3 voters, itself included"]
    caplog.clear()
    seen.leader, seen.term, seen.lost = "n1", 5, {"n3"}
    seen.tick()
    assert caplog.messages == ["n1 is the leader in term 5", "n1 is back"]


def test_status_log_does_not_count_learner_as_voter(
    seen: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    seen.leader, seen.learners, seen.lost = "", ["n4"], {"n1", "n3", "n4"}
    for _ in range(int(LEADERLESS_S)):
        seen.tick()
    assert "no leader: this node reaches 1 of 3 voters, itself included" in caplog.messages


def test_status_log_reports_full_disk_and_recovery(
    seen: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    seen.free_bytes = 60 * MIB
    seen.tick()
    seen.tick()
    seen.free_bytes = 70 * MIB
    seen.tick()
    assert caplog.messages == [
        "the disk of this node is nearly full: 60 MiB are left for new tasks; see df and df -i",
        "the disk of this node has free space again: 70 MiB",
    ]


def test_status_log_does_not_count_silent_voter_that_is_not_yet_lost(
    seen: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    seen.leader, seen.last_contact_ms = "", {"n2": 3_000, "n3": -1}
    for _ in range(int(LEADERLESS_S) + 1):
        seen.tick()
    seen.last_contact_ms = {"n3": -1}
    seen.tick()
    assert caplog.messages == [
        "no leader: this node reaches 1 of 3 voters, itself included",
        "no leader: this node reaches 2 of 3 voters, itself included",
    ]
