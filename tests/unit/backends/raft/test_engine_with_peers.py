"""When an engine applies, serves, appends and stops. The tests play its peers."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from tests.support.state_machine.later_version import LATER, LATER_FORMATS
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, members, noops, proposed

from raftq_cluster.backends.freezes import FreezeDetector
from raftq_cluster.backends.raft.engine.api import ConfigChangeRefusedError, StoppedError
from raftq_cluster.backends.raft.engine.engine import APPLY_S
from raftq_cluster.backends.raft.log_entries import config_command, format_command
from raftq_cluster.backends.raft.messages import AppendAck, HigherTerm, VoteRequest
from raftq_cluster.backends.raft.storage.errors import StorageFailedError, StorageFullError
from raftq_cluster.backends.raft.storage.memory_log import Paged
from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.core.rules import FIRST, NEWEST

pytestmark = pytest.mark.asyncio

FULL = StorageFullError(Path("log"), "no space")


def inserts(term, ids):
    """Return one entry for each id, which inserts that task."""
    return tuple(row for id_ in ids for row in proposed(term, (77, ord(id_)), put(id_)))


def tasks(n1):
    return "".join(n1.node.applier.machine.tasks)


# --- applying (paper, 5.3) ----------------------------------------------------------------------


async def test_apply_stops_at_commit_index(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=inserts(1, "abc"), commit=2))
    assert (tasks(n1), n1.raft.last_applied, n1.engine.is_quiescent) == ("ab", 2, False)
    await n1.give("n2", append(1, after=(3, 1), commit=3))
    assert (tasks(n1), n1.raft.last_applied, n1.engine.is_quiescent) == ("abc", 3, True)


async def test_apply_never_runs_conflicting_entry(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=inserts(1, "ab")))
    await n1.give("n3", append(2, after=(1, 1), commit=2))
    assert tasks(n1) == "a"
    await n1.give("n3", append(2, after=(1, 1), rows=inserts(2, "c"), commit=2))
    assert tasks(n1) == "ac"


async def test_apply_keeps_member_list_that_truncation_restores(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=(*noops(1), (1, config_command(members(4)))), commit=1))
    assert (n1.engine.members, n1.node.applier.members) == (members(4), members(3))
    await n1.give("n3", append(2))
    await n1.give("n3", append(2, after=(1, 1), rows=noops(2)))
    assert n1.engine.members == members(3)


async def test_apply_waits_while_paused_and_so_do_reads(subject):
    n1 = subject(voters=1)
    await n1.group.settle()
    n1.engine.pause_applying(True)
    await n1.submit(put("a"))
    read = n1.engine.confirm()
    await n1.group.settle()
    assert (tasks(n1), n1.engine.can_read_locally, read.done()) == ("", False, False)
    n1.engine.pause_applying(False)
    await n1.group.settle()
    assert (tasks(n1), n1.engine.can_read_locally, read.done()) == ("a", True, True)


async def test_apply_waits_for_entry_that_is_only_on_disk(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=inserts(1, "abc")))
    log = n1.node.disk.memory
    _, command = log.entry(2)
    paged = Paged(2, 0, 0, command)
    log.page_out(paged)
    await n1.give("n2", append(1, after=(3, 1), commit=3))
    assert tasks(n1) == "a"
    log.page_in(paged, command)
    n1.engine.wake()
    await n1.group.settle()
    assert tasks(n1) == "abc"


async def test_apply_lets_other_callbacks_run_between_slow_entries(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=inserts(1, "abc")))
    seen = []

    def take_long(_ready):
        n1.group.seconds += 2 * APPLY_S
        asyncio.get_running_loop().call_soon(lambda: seen.append(tasks(n1)))

    n1.node.applier.on_ready(take_long)
    await n1.give("n2", append(1, after=(3, 1), commit=3))
    assert seen == ["a", "ab", "abc"]


async def test_apply_ends_when_engine_stops_during_it(subject):
    n1 = subject()
    n1.node.applier.on_ready(lambda _ready: n1.engine.stop("stopping"))
    await n1.give("n2", append(1, rows=inserts(1, "ab"), commit=2))
    assert tasks(n1) == "a"


async def test_apply_stops_engine_instead_of_skipping_unreadable_entry(subject):
    n1 = subject()
    rows = (*inserts(1, "a"), (1, b"\x07?"), *inserts(1, "b"))
    await n1.give("n2", append(1, rows=rows, commit=3))
    assert n1.node.failures.pop().startswith("entry 2 of the log cannot be applied")
    assert tasks(n1) == "a"


@pytest.mark.parametrize("is_poison", [False, True])
async def test_apply_reports_no_progress_after_failed_entry(subject, is_poison):
    """The node would otherwise hash or snapshot a state that may be half changed."""
    n1 = subject()
    n1.node.applied = mock.Mock()
    await n1.give("n2", append(1, rows=noops(1), commit=1))
    n1.node.applier.machine.index = 99  # so that the state machine raises
    rows = inserts(1, "a") if is_poison else ((1, b"\x07?"),)
    await n1.give("n2", append(1, after=(1, 1), rows=rows, commit=2))
    assert n1.node.failures.pop()
    assert (n1.node.applied.call_count, n1.raft.last_applied) == (1, 1)


# --- the first moments of a term ----------------------------------------------------------------


async def test_follower_serves_only_after_applying_entry_of_current_term(subject):
    n1 = subject()
    await n1.give("n2", append(2, rows=noops(1, 2), commit=1))
    assert not n1.engine.is_serving
    await n1.give("n2", append(2, after=(2, 2), commit=2))
    assert n1.engine.is_serving
    n1.group.cut("n1", "n2")
    assert not n1.engine.is_serving


@pytest.mark.parametrize(("voters", "learners"), [(4, 0), (4, 2)])
async def test_leader_is_established_only_by_majority_for_its_noop(subject, voters, learners):
    n1 = subject(voters, learners)
    await n1.give("n2", append(1, rows=noops(1), commit=1))
    assert not n1.engine.is_established_leader
    await n1.follow(1)
    await n1.lead()
    await n1.acknowledge("n2", "n5", "n6")  # a voter, and two learners or strangers
    assert (n1.engine.is_established_leader, n1.engine.is_serving) == (False, False)
    await n1.acknowledge("n3")
    assert (n1.engine.is_established_leader, n1.engine.is_serving) == (True, True)


async def test_reelected_leader_is_not_established_by_its_earlier_term(subject):
    n1 = subject()
    await n1.serve()
    await n1.give("n2", HigherTerm(2))
    assert not n1.engine.is_established_leader
    await n1.lead()
    assert not n1.engine.is_established_leader
    await n1.acknowledge("n2")
    assert n1.engine.is_established_leader


@pytest.mark.parametrize("is_overwritten", [False, True])
async def test_is_restored_only_once_old_log_is_applied_or_overwritten(subject, is_overwritten):
    n1 = subject()
    await n1.follow(1, 1, 1)
    n1.group.add("n1", await n1.group.kill("n1"))
    await n1.give("n3", append(2, after=(1, 1), commit=1))
    assert not n1.engine.is_restored
    rows = noops(2) if is_overwritten else noops(1, 1)
    await n1.give("n3", append(2, after=(1, 1), rows=rows, commit=3))
    assert n1.engine.is_restored


async def test_is_restored_at_once_only_with_empty_log(subject):
    n1 = subject()
    assert n1.engine.is_restored
    await n1.follow(1)
    n1.group.add("n1", await n1.group.kill("n1"))
    assert not n1.engine.is_restored


async def test_only_voter_reads_locally_only_after_applying_its_noop(subject):
    n1 = subject(voters=1, learners=1)
    n1.node.auto_sync = False
    await n1.group.settle()
    n1.node.disk.complete_sync()  # its vote
    assert (n1.raft.is_leader, n1.engine.can_read_locally) == (True, False)
    n1.node.disk.complete_sync()
    assert n1.engine.can_read_locally
    n1.engine.stop("stopping")
    assert not n1.engine.can_read_locally


async def test_only_voter_does_not_read_locally_while_it_follows(subject):
    """A leader that has removed itself leads until that change is committed."""
    n1 = subject(voters=2)
    await n1.give("n2", append(1, rows=(*noops(1), (1, config_command(members(1)))), commit=1))
    assert (n1.engine.consensus.is_alone, n1.engine.is_serving) == (True, True)
    assert not n1.engine.can_read_locally


# --- appending ----------------------------------------------------------------------------------


async def test_append_config_waits_for_commit_of_previous_member_list(subject):
    n1 = subject()
    await n1.serve()
    assert n1.engine.append_config(config_command(members(3, 1))) == 2
    with pytest.raises(ConfigChangeRefusedError, match="in progress"):
        n1.engine.append_config(config_command(members(4)))
    assert n1.engine.append_config(format_command(FIRST)) == 3
    await n1.acknowledge("n2", index=2)
    assert n1.engine.append_config(config_command(members(4))) == 4


async def test_append_config_is_refused_by_full_disk_and_by_stopped_engine(subject):
    n1 = subject()
    await n1.serve()
    n1.node.disk.append_error = FULL
    with pytest.raises(ConfigChangeRefusedError, match="the disk is full"):
        n1.engine.append_config(config_command(members(2)))
    n1.node.disk.append_error = None
    n1.engine.stop("stopping")
    with pytest.raises(ConfigChangeRefusedError, match="not the leader"):
        n1.engine.append_config(config_command(members(2)))
    assert n1.engine.members == members(3)


async def test_append_config_switches_to_later_format_that_node_can_read():
    async with EngineGroup(1, formats={"n1": LATER_FORMATS}) as group:
        engine = group["n1"].engine
        engine.append_config(format_command(LATER))
        assert (engine.log_format, engine.applied_format) == (LATER, NEWEST)


async def test_leader_appends_nothing_until_leadership_transfer_has_ended(subject):
    n1 = subject()
    await n1.serve()
    n1.engine.transfer.begin("n3")
    await n1.submit(put("a"))
    with pytest.raises(ConfigChangeRefusedError):
        n1.engine.append_config(config_command(members(2)))
    assert len(n1.node.commands) == 1
    for _ in range(10):  # n3 never answers, so the transfer is aborted
        n1.group.seconds += 0.25
        await n1.acknowledge("n2")
        await n1.group.pass_s(0.05)
    assert len(n1.node.commands) == 2


@pytest.mark.parametrize(("wait_s", "is_stalled"), [(0.125, False), (1.125, True)])
async def test_leader_logs_noop_before_proposal_that_was_stalled(subject, wait_s, is_stalled):
    """The no-op gives leases a grace period, since nobody could renew them during the stall."""
    n1 = subject()
    await n1.serve()
    await n1.submit(put("a"))
    await n1.submit(put("b"))
    n1.group.seconds += wait_s
    await n1.acknowledge("n2")
    await n1.group.pass_s(0.05)
    assert (n1.node.disk.memory.entry(3) == noops(1)[0]) == is_stalled


@pytest.mark.parametrize("committed", [1, 2], ids=["before first commit", "between commits"])
async def test_leader_logs_noop_after_stall_of_pipelined_entries(subject, committed):
    n1 = subject()
    await n1.serve()
    for id_ in "ab":
        n1.group.seconds += 0.125
        await n1.submit(put(id_))
    await n1.acknowledge("n2", index=committed)
    n1.group.seconds += 1.125
    await n1.acknowledge("n2")
    await n1.submit(put("c"))
    await n1.group.pass_s(0.05)
    assert n1.node.disk.memory.entry(4) == noops(1)[0]


@pytest.mark.parametrize("was_frozen", [False, True])
async def test_leader_logs_noop_before_first_proposal_after_freeze(
    subject, monkeypatch, was_frozen
):
    n1 = subject()
    await n1.serve()
    monkeypatch.setattr(FreezeDetector, "pop_freeze", lambda _self: was_frozen)
    await n1.submit(put("a"))
    assert (n1.node.disk.memory.entry(2) == noops(1)[0]) == was_frozen


# --- faults -------------------------------------------------------------------------------------


async def test_follower_acknowledges_nothing_until_full_disk_can_sync(subject, monkeypatch):
    def refuse(_done):
        raise FULL

    n1 = subject()
    with monkeypatch.context() as patch:
        patch.setattr(n1.node.disk, "begin_sync", refuse)
        await n1.give("n2", append(1, rows=noops(1)))
    assert n1.sent("n2", AppendAck) == []
    await n1.give("n2", append(1, after=(1, 1)))
    assert [ack.match for ack in n1.sent("n2", AppendAck)] == [1]


async def test_engine_is_silent_after_failed_sync(subject):
    n1 = subject()
    n1.node.auto_sync = False
    await n1.give("n2", append(1, rows=noops(1)))
    n1.node.disk.fail_sync(StorageFailedError(Path("log"), "syncing failed"))
    n1.engine.fail("a later error")
    await n1.give("n3", VoteRequest(5, 9, 1, True))
    assert n1.node.failures.pop() == "log: syncing failed"
    assert (n1.sent("n2", AppendAck), n1.raft.term) == ([], 1)


@pytest.mark.parametrize(
    ("error", "reason"),
    [(StorageFailedError(Path("log"), "broken"), "log: broken"), (KeyError(1), "KeyError(1)")],
)
async def test_engine_stops_if_a_step_raises(subject, error, reason):
    n1 = subject()
    n1.node.disk.append_error = error
    await n1.give("n2", append(1, rows=noops(1)))
    assert n1.node.failures.pop().endswith(reason)


async def test_engine_stops_if_a_round_raises(subject):
    n1 = subject()
    await n1.serve()
    n1.node.disk.append_error = StorageFailedError(Path("log"), "broken")
    told = await n1.submit(put("a"))
    assert (n1.node.failures.pop(), told.outcomes[0].code) == ("log: broken", "outcome_unknown")


async def test_engine_stops_if_leader_lacks_committed_entry(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1), commit=1))
    await n1.give("n3", append(2, rows=noops(2)))
    assert "lacks entry 1" in n1.node.failures.pop()


async def test_engine_survives_invalid_message(subject):
    n1 = subject()
    with pytest.raises(PeerError):
        await n1.give("n2", append(2, rows=noops(2, 1)))
    await n1.give("n2", append(2, rows=noops(1, 2), commit=2))
    assert n1.raft.last_applied == 2


async def test_outage_fails_reads_until_it_ends(subject):
    n1 = subject()
    await n1.serve()
    waiting = n1.engine.confirm()
    n1.engine.set_outage("no majority")
    for read in waiting, n1.engine.confirm():
        assert isinstance(read.exception(), StoppedError)
    probe = n1.engine.confirm(despite_outage=True)
    n1.engine.set_outage("")
    later = n1.engine.confirm()
    await n1.echo_round("n2")
    assert (probe.result(), later.result()) == (None, None)
