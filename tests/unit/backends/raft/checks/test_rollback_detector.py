"""Detecting a rollback from the log positions that a node has reported."""

import pytest

from raftq_cluster.backends.raft.checks.peer_positions import LogPosition, PeerPositions

BIRTH = "b" * 16


def lost(told, end):
    positions = PeerPositions({})
    positions.note(BIRTH, told)
    return positions.check_rollback("n1", BIRTH, end)


def test_check_rollback_accepts_log_at_or_past_reported_position():
    assert lost(LogPosition(3, 100), LogPosition(3, 100)) == ""
    assert lost(LogPosition(3, 100), LogPosition(3, 101)) == ""


def test_check_rollback_detects_fewer_entries_in_same_term():
    assert "entry 100 in term 3, and its log ends with entry 99 in term 3" in lost(
        LogPosition(3, 100), LogPosition(3, 99)
    )


@pytest.mark.parametrize("index", [50, 100, 5_000])
def test_check_rollback_detects_lower_term(index):
    assert lost(LogPosition(3, 100), LogPosition(2, index))


def test_check_rollback_accepts_truncation_in_later_term():
    assert lost(LogPosition(3, 100), LogPosition(4, 60)) == ""


def test_note_keeps_highest_position_in_any_order():
    positions = PeerPositions({})
    for held in (
        LogPosition(3, 100),
        LogPosition(4, 0),
        LogPosition(3, 900),
        LogPosition(4, 10),
        LogPosition(4, 5),
    ):
        positions.note(BIRTH, held)
    assert positions.known[BIRTH] == LogPosition(4, 10)


def test_check_rollback_accepts_unknown_peer_or_position():
    positions = PeerPositions({BIRTH: LogPosition(3, 100)})
    assert positions.check_rollback("n2", "c" * 16, LogPosition(0, 0)) == ""
    assert positions.check_rollback("n1", BIRTH, None) == ""


def test_note_ignores_peer_without_data_dir_id():
    positions = PeerPositions({})
    positions.note("", LogPosition(3, 100))
    assert dict(positions.known) == {}


def test_peer_positions_drops_former_members():
    positions = PeerPositions({BIRTH: LogPosition(3, 100), "c" * 16: LogPosition(3, 90)})
    before = positions.changes
    positions.forget_others([BIRTH])
    assert list(positions.known) == [BIRTH]
    assert positions.changes > before


def test_note_counts_only_advances_as_changes():
    positions = PeerPositions({BIRTH: LogPosition(3, 100)})
    positions.note(BIRTH, LogPosition(3, 100))
    positions.note(BIRTH, LogPosition(2, 900))
    assert positions.changes == 0
