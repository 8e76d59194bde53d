"""Raft's invariants as the simulation checks them: each violation is reported."""

from types import SimpleNamespace

import pytest
from tests.simulation.raft_invariants import RaftInvariants

from raftq_cluster.backends.raft.log_entries import CONFIG, Member, encode_members

NOOP = b"\x01"
THREE = tuple(Member(name, "", True, "") for name in ("n1", "n2", "n3"))


class Log:
    """A fake log, given by the terms of its entries from index 1."""

    def __init__(self, *terms, commands=None):
        self.memory = self  # lets this object also stand in for the WAL
        self.base_index, self._terms = 0, terms
        self._commands = commands or [NOOP] * len(terms)
        self.last_index = len(terms)

    def term_at(self, index):
        return self._terms[index - 1] if index else 0

    def entry(self, index):
        return self.term_at(index), self._commands[index - 1]


@pytest.fixture
def violations():
    return []


@pytest.fixture
def raft(violations):
    return RaftInvariants(violations.append)


def probe(log, term=1, incarnation="n1.1"):
    engine = SimpleNamespace(members=THREE)
    return SimpleNamespace(
        _incarnation=incarnation,
        wal=log,
        wrapper=SimpleNamespace(term=term, is_leader=True),
        engine=engine,
        data_at=lambda index: log.memory.entry(index)[1],
    )


def commit(raft, *terms, term=1, incarnation="n1.1"):
    raft.on_commit(probe(Log(*terms), term, incarnation), 0, len(terms))


def test_on_leader_reports_two_leaders_in_one_term(raft, violations):
    raft.on_leader("n1", "n1.1", 3, Log())
    raft.on_leader("n1", "n1.1", 3, Log())
    raft.on_leader("n2", "n2.1", 4, Log())
    assert violations == []
    raft.on_leader("n1", "n1.2", 3, Log())
    assert "two leaders in term 3" in violations[0]


def test_on_term_reports_decreasing_term(raft, violations):
    raft.on_term("n1.1", 2, 3)
    assert violations == []
    raft.on_term("n1.1", 3, 2)
    assert "went back" in violations[0]


def test_on_leader_reports_leader_missing_committed_entries(raft, violations):
    commit(raft, 1, 1)
    raft.on_leader("n2", "n2.1", 2, Log(1, 1))
    assert violations == []
    raft.on_leader("n3", "n3.1", 3, Log(1))
    raft.on_leader("n4", "n4.1", 4, Log(1, 2))
    assert ["without entry 2" in violations[0], "entry 2 that differs" in violations[1]] == [
        True,
        True,
    ]


def test_on_leader_accepts_late_win_of_old_term(raft, violations):
    commit(raft, 1, 1, term=5)
    raft.on_leader("n2", "n2.1", 3, Log(1))
    assert violations == []


def test_on_append_reports_differing_entries_of_same_index_and_term(raft, violations):
    raft.on_append("n1.1", 4, 2, 1, 77)
    raft.on_append("n2.1", 4, 2, 1, 77)
    assert violations == []
    raft.on_append("n3.1", 4, 2, 1, 78)
    raft.on_append("n3.1", 4, 2, 2, 77)
    assert len(violations) == 2


def test_on_truncate_reports_truncated_committed_entry(raft, violations):
    commit(raft, 1, 1)
    raft.on_truncate("n2.1", 2, Log(1, 9), commit=1)
    assert violations == []
    raft.on_truncate("n2.1", 2, Log(1, 1), commit=1)
    raft.on_truncate("n3.1", 1, Log(9, 9), commit=1)
    assert [
        "entry 2, which is committed" in violations[0],
        "truncates its log" in violations[1],
    ] == [True] * 2


def test_on_commit_reports_differing_entries(raft, violations):
    commit(raft, 1, 1)
    commit(raft, 1, 1, incarnation="n2.1")
    assert violations == []
    commit(raft, 1, 2, incarnation="n3.1")
    assert "commits a different entry 2" in violations[0]


def test_on_commit_reports_decrease_or_index_beyond_log(raft, violations):
    raft.on_commit(probe(Log(1)), 1, 0)
    raft.on_commit(probe(Log(1)), 0, 2)
    assert [
        "decreases its commit index" in violations[0],
        "its log ends at 1" in violations[1],
    ] == [True, True]


def test_on_commit_requires_entry_on_majority_of_disks(raft, violations):
    raft.on_disk = lambda node, _index, _term: node != "n3"
    commit(raft, 1)
    assert violations == []
    raft.on_disk = lambda node, _index, _term: node == "n1"
    raft.on_commit(probe(Log(1, 1)), 1, 2)
    assert "on the disks of ['n1'] only" in violations[0]


@pytest.mark.parametrize(("is_leader", "reports"), [(False, 0), (True, 1)])
def test_on_commit_counts_uncommitted_member_list_only_at_leader(
    raft, violations, is_leader, reports
):
    log = Log(1, 1, commands=[bytes([CONFIG]) + encode_members(THREE), NOOP])
    raft.on_commit(probe(log), 0, 1)
    raft.on_disk = lambda node, _index, _term: node in ("n1", "n2")
    node = probe(log)
    node.engine = SimpleNamespace(members=(*THREE, Member("n4", "", True, "")), config_index=3)
    node.wrapper = SimpleNamespace(term=1, is_leader=is_leader, commit_index=2)
    raft.on_commit(node, 1, 2)
    assert len(violations) == reports


def test_before_apply_requires_once_in_order_and_as_committed(raft, violations):
    raft.before_apply("n1.1", 3, 4, 77)
    assert violations == []
    raft.before_apply("n1.1", 4, 4, 77)
    raft.before_apply("n1.1", 4, 6, 77)
    commit(raft, 1)
    raft.before_apply("n2.1", 0, 1, 12345)
    assert len(violations) == 3


def test_on_reset_reports_dropped_committed_entry(raft, violations):
    commit(raft, 1, 1, 1)
    raft.on_reset("n2.1", 3, 1, Log(1, 1, 1))
    raft.on_reset("n2.1", 9, 1, Log(1, 1, 1))
    assert violations == []
    raft.on_reset("n2.1", 2, 1, Log(1, 1, 1))
    assert "drops entry 3" in violations[0]


def test_on_restore_requires_membership_as_of_snapshot_entry(raft, violations):
    commands = [NOOP, bytes((CONFIG,)) + encode_members(THREE[:2])]
    raft.on_commit(probe(Log(1, 1, commands=commands)), 0, 2)
    raft.on_restore("n2.1", 2, THREE[:2])
    raft.on_restore("n2.1", 1, THREE)
    raft.on_restore("n3.1", 0, THREE[1:])  # a joining node starts with a later configuration
    assert violations == []
    raft.on_restore("n2.1", 2, THREE)
    assert "configuration differs" in violations[0]


def test_state_check_reports_divergence_after_equal_entries(raft, violations):
    machine = SimpleNamespace(seq=1, now_ms=2, tasks={}, value_bytes=0, keys={})
    other = SimpleNamespace(**{**vars(machine), "now_ms": 3})
    raft.after_apply("n1.1", 7, machine, str)
    raft.after_apply("n2.1", 7, machine, str)
    assert violations == []
    raft.after_apply("n3.1", 7, other, str)
    raft.digest("n1.1", 9, "d")
    raft.digest("n2.1", 9, "")
    raft.digest("n3.1", 9, "e")
    assert ["divergent state at entry 7" in violations[0], "divergent digest" in violations[1]] == [
        True,
        True,
    ]
