"""Member lists and formats take effect on append, are undone by truncation, and are refused if too new."""

import pytest
from tests.support.virtual.held_disk import HeldDisk

from raftq_cluster.backends.raft.consensus.config_log import ConfigLog
from raftq_cluster.backends.raft.log_entries import (
    FormatTooNewError,
    Member,
    config_command,
    format_command,
)

ME = (Member("n1", "", True),)
TWO = (*ME, Member("n2", "n2:1", True))
NOOP = b"\x01"


def watch(disk, reads=3):
    return ConfigLog(disk, ME, lambda: None, max_format=reads)


@pytest.fixture
def disk():
    return HeldDisk()


def test_log_format_takes_effect_on_append(disk):
    log = watch(disk)
    log.append(1, NOOP)
    assert log.log_format == 1
    log.append(1, format_command(2))
    assert log.log_format == 2
    assert watch(disk).log_format == 2


def test_log_format_reverts_on_truncation(disk):
    log = watch(disk)
    first = log.append(1, format_command(2))
    second = log.append(1, format_command(3))
    log.truncate_from(second)
    assert log.log_format == 2
    log.truncate_from(first)
    assert log.log_format == 1


def test_truncation_reverts_changes_from_before_restart(disk):
    log = watch(disk)
    for command in (NOOP, config_command(TWO), format_command(2)):
        log.append(1, command)
    log = watch(disk)
    assert (log.members, log.config_index, log.log_format) == (TWO, 2, 2)
    log.truncate_from(2)
    assert (log.members, log.config_index, log.log_format) == (ME, 0, 1)


def test_log_format_never_decreases_on_append(disk):
    log = watch(disk)
    log.append(1, format_command(3))
    log.append(1, format_command(2))
    assert log.log_format == 3


def test_append_rejects_too_new_format(disk):
    log = watch(disk, reads=1)
    with pytest.raises(
        FormatTooNewError, match="format 2, and this version of raftq reads formats up to 1"
    ):
        log.append(1, format_command(2))
    assert (log.memory.last_index, log.log_format) == (0, 1)


def test_config_log_rejects_existing_log_in_too_new_format(disk):
    watch(disk).append(1, format_command(2))
    with pytest.raises(FormatTooNewError):
        watch(disk, reads=1)


def test_reset_takes_snapshot_format_and_keeps_later_one(disk):
    log = watch(disk)
    for command in (NOOP, NOOP, format_command(3)):
        log.append(1, command)
    log.reset(2, ME, 2)
    assert log.log_format == 3
    log.truncate_from(3)
    assert log.log_format == 2


@pytest.mark.parametrize("command", [config_command(TWO), format_command(3)])
@pytest.mark.parametrize(("index", "is_kept"), [(1, True), (2, False), (3, False)])
def test_reset_keeps_only_changes_after_snapshot(disk, command, index, is_kept):
    log = watch(disk)
    log.append(1, NOOP)
    log.append(1, command)
    before = (log.members, log.log_format)
    if not is_kept:
        disk.reset_to(index, 2)
    for _ in range(2):
        log.reset(index, ME, 1)
        assert (log.members, log.log_format) == (before if is_kept else (ME, 1))


def test_reset_drops_format_of_log_that_snapshot_replaces(disk):
    log = watch(disk)
    log.append(1, NOOP)
    log.append(1, format_command(3))
    disk.reset_to(1, 2)
    log.reset(1, ME, 2)
    assert log.log_format == 2


def test_forget_before_keeps_current_format(disk):
    log = watch(disk)
    for command in (format_command(2), NOOP, format_command(3), NOOP):
        log.append(1, command)
    log.forget_before(3)
    assert log.log_format == 3
    log.truncate_from(4)
    assert log.log_format == 3


def test_member_lists_keeps_revertible_lists_until_last_is_applied(disk):
    told = []
    log = ConfigLog(
        disk, TWO, lambda: told.append([listed.log_index for listed in log.member_lists])
    )
    log.append(1, NOOP)
    log.append(1, config_command(ME))
    assert [listed.members for listed in log.member_lists] == [TWO, ME]
    log.forget_before(1)
    log.forget_before(2)
    assert [listed.members for listed in log.member_lists] == [ME]
    assert told == [[0, 2], [2]]
