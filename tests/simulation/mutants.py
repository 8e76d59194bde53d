"""Mutants: deliberate bugs in the node, each with the run that catches it.

A checker that was never seen failing proves nothing. For each row of the table below, a test checks that the run finds
a violation with the bug, and none without it.
"""

import asyncio
import errno
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple
from unittest import mock

from raftq_cluster.backends import claim_index
from raftq_cluster.backends.freezes import FreezeDetector
from raftq_cluster.backends.raft.consensus import (
    configuration,
    consensus,
    log_matching,
    pysyncobj_overrides,
)
from raftq_cluster.backends.raft.consensus.config_log import ConfigLog
from raftq_cluster.backends.raft.consensus.consensus import Consensus
from raftq_cluster.backends.raft.consensus.elections import Elections
from raftq_cluster.backends.raft.consensus.read_index import ReadIndex
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.health.disk_space import DiskSpace
from raftq_cluster.backends.raft.health.disk_watch import DiskWatch
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.backends.raft.log_entries import encode_snapshot_meta
from raftq_cluster.backends.raft.membership.format_upgrade import FormatUpgrade
from raftq_cluster.backends.raft.node.node import RaftNode
from raftq_cluster.backends.raft.proposals import forwarding
from raftq_cluster.backends.raft.proposals.claim_sharing import ClaimSharing
from raftq_cluster.backends.raft.proposals.proposals import ForwardedProposals, LocalProposals
from raftq_cluster.backends.raft.snapshots import compaction, receiver, recovery
from raftq_cluster.backends.raft.snapshots.compaction import Compactor
from raftq_cluster.backends.raft.snapshots.receiver import SnapshotReceiver
from raftq_cluster.backends.raft.storage import errors
from raftq_cluster.backends.raft.storage.snapshots import SnapshotWriter
from raftq_cluster.backends.raft.storage.value_inventory import ValueInventory
from raftq_cluster.backends.raft.storage.wal import WriteAheadLog
from raftq_cluster.backends.raft.values.spiller import Spiller
from raftq_cluster.core.handlers import idempotency
from raftq_cluster.core.handlers.jobs import dead_lettering, job_links
from raftq_cluster.core.machine import ApplyResult, Machine
from raftq_cluster.core.tables.idempotency import IdempotencyTable
from raftq_cluster.core.tables.indexes.job_links import JobLinks
from raftq_cluster.core.tables.indexes.timers import Timers
from raftq_cluster.core.tables.lease_grace import LeaseGrace
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.service.access.authorization import AuthorizedWaits
from raftq_cluster.service.freeze_guard import FreezeGuard
from raftq_cluster.service.quotas import capacity
from raftq_cluster.service.quotas.storage import StorageQuotas
from raftq_cluster.service.quotas.tenants import Quota
from raftq_cluster.service.waiters import Waiters
from tests.simulation import scenarios, scripts
from tests.simulation.backlog import MIN_FREE_BYTES
from tests.simulation.clients import RECORDED_CLIENTS
from tests.simulation.options import Options
from tests.simulation.scripts import Script
from tests.support.state_machine.later_version import LATER

Mutation = Callable[[Callable[[Any, str, Any], None]], None]
"""A function that injects a bug by calling ``patch(object, attribute, value)``."""


def ack_before_sync(patch: Any) -> None:
    patch(ConfigLog, "durable_index", property(lambda self: self.memory.last_index))


def vote_before_sync(patch: Any) -> None:
    patch(ConfigLog, "vote_is_durable", property(lambda self: True))


def lead_before_vote_is_durable(patch: Any) -> None:
    begin = pysyncobj_overrides._begin_leadership
    patch(
        pysyncobj_overrides.PatchedSyncObj, pysyncobj_overrides.OVERRIDES["on_become_leader"], begin
    )


def forget_the_vote(patch: Any) -> None:
    patch(ConfigLog, "voted_for", property(lambda self: None))


def truncate_without_conflict(patch: Any) -> None:
    original = log_matching.check_append

    def trusting(log: Any, commit: int, append: Any) -> Any:
        verdict = original(log, commit, append)
        if verdict.next or not append.rows or append.prev_index < log.base_index:
            return verdict
        return verdict._replace(prev_index=append.prev_index, rows=append.rows)

    patch(consensus, "check_append", trusting)


def count_acks_of_older_terms(patch: Any) -> None:
    patch(Consensus, "_is_current_reply", lambda self, peer, term: bool(
        self.leading_term) and self.replication.of(peer) is not None)  # fmt: skip


def skip_log_consistency_check(patch: Any) -> None:
    original = log_matching.check_append
    patch(consensus, "check_append", lambda log, commit, append: original(
        log, commit, append)._replace(verified=log.last_index, next=0))  # fmt: skip


def commit_unmatched_entries(patch: Any) -> None:
    """Accept the leader's commit index even for entries that are not known to match the leader's log."""
    on_append = Consensus._on_append

    def trusting(self: Any, leader: str, append: Any) -> None:
        on_append(self, leader, append)
        if append.term == self.raft.term:
            commit = min(append.commit, self._log.memory.last_index)
            self._verified_commit = max(self._verified_commit, commit)

    patch(Consensus, "_on_append", trusting)


def apply_twice(patch: Any) -> None:
    """Apply every fifth entry twice, but only on the first node that applies it."""
    change = Machine.apply_without_hash
    applied: set[int] = set()

    def twice(self: Any, index: int, now_ms: int, seed: int, segments: Any) -> ApplyResult:
        again = segments if index % 5 == 0 and index not in applied else ()
        applied.add(index)
        result = change(self, index, now_ms, seed, [*segments, *again])
        return result._replace(outcomes=result.outcomes[: len(segments)])

    patch(Machine, "apply_without_hash", twice)


def count_a_voter_twice(patch: Any) -> None:
    def on_vote(self: Any, voter: str, vote: Any, raft: Any) -> None:
        if raft.role == "candidate" and vote.term == raft.term:
            raft.receive_vote(voter, vote.term)

    patch(Elections, "on_vote", on_vote)


def read_without_quorum(patch: Any) -> None:
    begin = ReadIndex.begin_round

    def at_once(self: Any, commit: int) -> None:
        begin(self, commit)
        self.confirm(self.round)

    patch(ReadIndex, "begin_round", at_once)


def read_before_apply(patch: Any) -> None:
    release = ReadIndex.release
    patch(ReadIndex, "release", lambda self, applied: release(self, 1 << 62))


def answer_empty_claims_locally(patch: Any) -> None:
    patch(Engine, "can_read_locally", property(lambda self: not self._stop_reason))


def expire_by_the_local_clock(patch: Any) -> None:
    change = Machine.apply_without_hash

    def by_clock(self: Any, index: int, now_ms: int, *rest: Any) -> Any:
        clock = asyncio.get_running_loop().clock  # type: ignore[attr-defined]
        return change(self, index, max(now_ms, clock.wall_ns() // 1_000_000), *rest)

    patch(Machine, "apply_without_hash", by_clock)


def expire_early(patch: Any) -> None:
    arrivals = Timers.arrivals
    patch(Timers, "arrivals", lambda self, now_ms, limit: arrivals(self, now_ms + 150, limit))


def forget_keys_in_snapshots(patch: Any) -> None:
    for module in (recovery, receiver):
        restore = module.restore

        def forgetful(*arguments: Any, restore: Any = restore) -> Any:
            machine = restore(*arguments)
            machine.keys = IdempotencyTable()
            return machine

        patch(module, "restore", forgetful)


def ignore_idempotency_keys(patch: Any) -> None:
    patch(idempotency, "run_once", lambda state, run, operation: run(state, operation))


def share_keys_between_tokens(patch: Any) -> None:
    patch(idempotency, "record_key", lambda key, _token: key)


def snapshot_uncommitted_configuration(patch: Any) -> None:
    def with_latest_members(members: Any, *rest: Any) -> bytes:
        engine = asyncio.get_running_loop().node.engine  # type: ignore[attr-defined]
        return encode_snapshot_meta(engine.members if engine is not None else members, *rest)

    patch(compaction, "encode_snapshot_meta", with_latest_members)


def forget_members_at_restart(patch: Any) -> None:
    init = ConfigLog.__init__

    def from_snapshot(self: Any, *arguments: Any, **named: Any) -> None:
        init(self, *arguments, **named)
        self._lists = self._lists[:1]

    patch(ConfigLog, "__init__", from_snapshot)


def lose_the_end_of_the_log(patch: Any) -> None:
    init = ConfigLog.__init__

    def shorter(self: Any, log: Any, *arguments: Any, **named: Any) -> None:
        if log.memory.last_index > log.memory.base_index + 3:
            log.truncate_from(log.memory.last_index - 1)
        init(self, log, *arguments, **named)

    patch(ConfigLog, "__init__", shorter)


def install_stale_snapshot(patch: Any) -> None:
    install = Engine.install
    patch(Engine, "holds", lambda self, index, term: False)

    def always(self: Any, index: int, term: int, machine: Any, members: Any, *rest: Any) -> bool:
        if index > self.raft.commit_index:
            return install(self, index, term, machine, members, *rest)
        self._disk.reset_to(index, term)
        self._applier.replace(machine, index, members)
        self.raft.restore_to(index)
        return True

    patch(Engine, "install", always)


def drop_log_suffix_at_install(patch: Any) -> None:
    install = Engine.install
    patch(Engine, "holds", lambda self, index, term: index <= self.raft.commit_index)

    def cutting(self: Any, index: int, term: int, machine: Any, members: Any, *rest: Any) -> bool:
        if index > self.raft.commit_index:
            self._disk.reset_to(index, term)
        return install(self, index, term, machine, members, *rest)

    patch(Engine, "install", cutting)


def allow_concurrent_membership_changes(patch: Any) -> None:
    patch(configuration, "check_change", lambda current, proposed, view: None)
    patch(Engine, "config_index", property(lambda self: 0))


def log_duplicate_proposals(patch: Any) -> None:
    patch(ForwardedProposals, "accept_new", lambda self, process, rows: list(rows))


def resend_proposals_to_new_leader(patch: Any) -> None:
    send = LocalProposals.take_for_sending

    def again(self: Any, term: int, max_bytes: int) -> Any:
        self._requeue([item for item in self._sent.values() if item.sent_term < term])
        return send(self, term, max_bytes)

    patch(LocalProposals, "take_for_sending", again)


def report_unknown_as_failed(patch: Any) -> None:
    patch(forwarding, "UNKNOWN", "unavailable")


def publish_a_snapshot_unsynced(patch: Any) -> None:
    def finish(self: Any) -> None:
        sync, sync_directory = self._file.sync, self._files.sync_directory
        self._file.sync = self._file.sync_data = lambda: None
        self._files.sync_directory = lambda path: None
        try:
            original(self)
        finally:
            self._file.sync, self._files.sync_directory = sync, sync_directory

    original = SnapshotWriter.finish
    patch(SnapshotWriter, "finish", finish)


def free_value_files_written_during_a_snapshot(patch: Any) -> None:
    end_snapshot = ValueInventory.end_snapshot

    def with_all_files(self: Any, usage: Any) -> None:
        usage.older_files = list(self._sizes)
        end_snapshot(self, usage)

    patch(ValueInventory, "end_snapshot", with_all_files)


def miscount_durable_index_after_compaction(patch: Any) -> None:
    drop_before = WriteAheadLog.compact_before

    def drop(self: Any, index: int) -> None:
        awaited = list(self._unsynced_numbers)
        drop_before(self, index)
        self._unsynced_numbers[:] = awaited

    patch(WriteAheadLog, "compact_before", drop)


def ignore_task_dependencies(patch: Any) -> None:
    patch(job_links, "_live_ids", lambda state, ids, later: [])


def never_unblock_dependents(patch: Any) -> None:
    patch(JobLinks, "end", lambda self, id_: None)


def ignore_concurrency_limits(patch: Any) -> None:
    patch(Queue, "free_slots", lambda self: sys.maxsize)


def never_dead_letter_poison_tasks(patch: Any) -> None:
    patch(dead_lettering, "dead_letter_expired", lambda state: None)


def refuse_all_work_when_full(patch: Any) -> None:
    patch(capacity, "starts_work", lambda operation: True)


def ignore_disk_space_of_peers(patch: Any) -> None:
    patch(DiskSpace, "on_report", lambda self, peer, report: None)


def admit_without_counting_proposals(patch: Any) -> None:
    patch(Engine, "pending_bytes", 0)


def let_errors_fill_the_disk(patch: Any) -> None:
    patch(StorageQuotas, "near_limits", lambda self, load, limits: [])


def store_only_whole_error_texts(patch: Any) -> None:
    patch(capacity, "with_room_for_failures", lambda operation, load, growth_of: operation)


def give_failures_nearly_the_whole_reserve(patch: Any) -> None:
    patch(Compactor, "spare_reserve_bytes", lambda self, segment_bytes: MIN_FREE_BYTES * 15 // 16)


def keep_sparse_value_files(patch: Any) -> None:
    tick = Spiller.tick
    patch(Spiller, "tick", lambda self, spare_bytes: tick(self, 0))


def follow_until_the_disk_is_full(patch: Any) -> None:
    patch(DiskSpace, "may_append", lambda self, size_bytes: True)


def follow_without_values(patch: Any) -> None:
    patch(RaftNode, "_may_append", lambda node, size: node._disk_space.may_append(size))


def keep_outdated_value_files(patch: Any) -> None:
    patch(SnapshotReceiver, "_are_files_in_the_way", lambda self, size: False)


def send_the_log_to_a_full_follower(patch: Any) -> None:
    patch(Compactor, "serve_full_follower", lambda self, next_index: None)


def postpone_due_tasks(patch: Any) -> None:
    patch(RaftNode, "_continue_due_work", lambda self: None)


def treat_emfile_as_disk_failure(patch: Any) -> None:
    patch(errors, "_NO_SPACE", frozenset({errno.ENOSPC, errno.EDQUOT}))


def begin_with_the_wall_clock(patch: Any) -> None:
    patch(LogClock, "advance_to", lambda self, ms: self.now_ms())


def leave_waiting_claims_to_the_leader(patch: Any) -> None:
    patch(Waiters, "on_ready", lambda self, ready: None)


def keep_orphaned_leases(patch: Any) -> None:
    patch(Waiters, "give_back", lambda self, claim, outcome: None)


def release_tasks_that_were_claimed_again(patch: Any) -> None:
    patch(IdempotencyTable, "mark_replayed", lambda self, key: None)


def hide_waiters_from_new_leader(patch: Any) -> None:
    follow = ClaimSharing.update_leadership

    def silently(self: Any) -> None:
        with mock.patch.object(self, "_local_claims", {}):
            follow(self)

    patch(ClaimSharing, "update_leadership", silently)


def serve_the_last_waiting_claim_first(patch: Any) -> None:
    patch(claim_index, "iter", reversed)


def wake_all_waiting_claims(patch: Any) -> None:
    choose = Waiters._choose
    patch(Waiters, "_choose", lambda self, name, count, woken: choose(self, name, 10_000, woken))


def serve_revoked_tokens(patch: Any) -> None:
    patch(AuthorizedWaits, "recheck", lambda self, verdict: None)


def ignore_waiter_quota_per_token(patch: Any) -> None:
    patch(Quota, "limit_for", lambda self, tenant: self.total - self.used + self._by_tenant.get(tenant, 0))  # fmt: skip


def expire_leases_during_outage(patch: Any) -> None:
    patch(LeaseGrace, "interrupt", lambda self: None)


def ignore_freezes(patch: Any) -> None:
    patch(FreezeDetector, "pop_freeze", lambda self: False)


def submit_without_deadlines(patch: Any) -> None:
    patch(FreezeGuard, "with_deadlines", lambda self, operations: operations)


def keep_connections_after_a_pause(patch: Any) -> None:
    patch(FreezeGuard, "_drop_requests", lambda self: asyncio.sleep(0))


def lead_with_a_hanging_disk(patch: Any) -> None:
    patch(DiskWatch, "tick", lambda self, **_: None)


def serve_a_part_of_an_import(patch: Any) -> None:
    patch(
        Machine,
        "_run_while_importing",
        lambda self, operation: self.handlers[operation.kind](self, operation),
    )


def finalize_upgrade_with_old_members(patch: Any) -> None:
    patch(FormatUpgrade, "checked_target", lambda self: LATER)


class Mutant(NamedTuple):
    """A deliberate bug, and the test that detects it.

    ``caught_by`` holds the options of a random run. For a bug that random runs rarely trigger, it is a scripted test.
    """

    description: str
    apply: Callable[[Any], None]
    caught_by: Options | Script


def _seed(seed: int, nodes: int = 3, seconds: float = 2.0) -> Options:
    # Omit the clients that send generated requests. Each new request field changes what they send, after which the seed
    # might no longer catch its mutant.
    return Options(seed, nodes, seconds, clients=RECORDED_CLIENTS)


_ROWS: Final[tuple[tuple[str, Callable[[Any], None], Options | Script], ...]] = (
    ("unsynced entries count as durable", ack_before_sync, _seed(32)),
    ("votes are sent before they are durable", vote_before_sync, scripts.vote_waits_for_sync),
    ("a node leads before its own vote is durable", lead_before_vote_is_durable,
     scripts.single_voter_leads_only_after_sync),
    ("a vote is forgotten at a restart", forget_the_vote, scripts.node_votes_once_per_term),
    ("duplicate votes are counted", count_a_voter_twice, scripts.duplicate_votes_count_once),
    ("acknowledgements of older terms count", count_acks_of_older_terms,
     scripts.stale_acks_are_ignored),
    ("AppendEntries truncates entries that do not conflict", truncate_without_conflict, _seed(30)),
    ("AppendEntries skips the consistency check", skip_log_consistency_check, _seed(32)),
    ("a follower commits entries that may not match the leader's", commit_unmatched_entries,
     scripts.unmatched_entries_are_not_committed),
    ("an entry is applied twice on one node", apply_twice, _seed(32)),
    ("a leader serves reads without confirming its leadership", read_without_quorum,
     scripts.isolated_leader_serves_no_read),
    ("reads do not wait until the read index is applied", read_before_apply,
     scripts.follower_read_waits_for_apply),
    ("an empty claim is answered from stale local state", answer_empty_claims_locally, _seed(32)),
    ("each node expires leases by its own clock", expire_by_the_local_clock, _seed(32)),
    ("leases expire too early on all nodes", expire_early, _seed(31)),
    ("a snapshot loses the idempotency keys", forget_keys_in_snapshots, _seed(13, seconds=3.0)),
    ("idempotency keys are ignored", ignore_idempotency_keys, _seed(32)),
    ("tokens share their idempotency keys", share_keys_between_tokens,
     scenarios.two_tokens_use_the_same_key),
    ("a snapshot holds an uncommitted configuration", snapshot_uncommitted_configuration,
     scripts.snapshot_omits_uncommitted_configuration),
    ("a configuration in the log is ignored at a restart", forget_members_at_restart,
     scripts.restart_uses_latest_configuration),
    ("the last entries of the log are lost at a restart", lose_the_end_of_the_log, _seed(32)),
    ("a stale snapshot is installed", install_stale_snapshot,
     scripts.stale_snapshot_is_ignored),
    ("installing a snapshot drops the entries after it", drop_log_suffix_at_install,
     scripts.snapshot_install_keeps_log_suffix),
    ("membership changes may overlap", allow_concurrent_membership_changes,
     scripts.members_change_one_at_a_time),
    ("a duplicate of a forwarded proposal is logged", log_duplicate_proposals,
     scripts.duplicate_proposal_applies_once),
    ("a proposal that may be logged is resent to the next leader",
     resend_proposals_to_new_leader,
     scripts.proposal_applies_once_across_failover),
    ("an unknown outcome is reported as a definite failure", report_unknown_as_failed,
     scripts.unacknowledged_write_has_unknown_outcome),
    ("a snapshot is published before it is on disk", publish_a_snapshot_unsynced,
     _seed(13, seconds=3.0)),
    ("a snapshot frees the value files written meanwhile", free_value_files_written_during_a_snapshot,
     _seed(2, seconds=3.0)),
    ("compaction makes unsynced entries count as durable", miscount_durable_index_after_compaction,
     scripts.compaction_during_sync_keeps_durable_index),
    ("a task does not wait for its dependencies", ignore_task_dependencies,
     scenarios.tasks_wait_for_others),
    ("a finished task does not unblock its dependents", never_unblock_dependents,
     scenarios.tasks_wait_for_others),
    ("a queue's concurrency limit is ignored", ignore_concurrency_limits,
     scenarios.a_queue_has_a_limit),
    ("a task is claimed again whose leases have expired too often",
     never_dead_letter_poison_tasks, scenarios.a_task_crashes_its_worker),
    ("a full store refuses the requests that drain it", refuse_all_work_when_full,
     scenarios.the_store_is_full),
    ("a node accepts the tasks that fit on its own disk", ignore_disk_space_of_peers,
     scenarios.the_followers_have_smaller_disks),
    ("tasks in flight take no disk space", admit_without_counting_proposals,
     scenarios.many_producers_fill_all_disks),
    ("error texts may take the whole reserve of the disk", let_errors_fill_the_disk,
     scenarios.all_tasks_of_a_full_disk_fail),
    ("a few long error texts take the room for all failures", store_only_whole_error_texts,
     scenarios.a_backlog_fails_before_it_drains),
    ("short error texts may take the space for the next snapshot", give_failures_nearly_the_whole_reserve,
     scenarios.tasks_fail_in_the_last_half_of_the_reserve),
    ("a few tasks keep the value files of a drained backlog", keep_sparse_value_files,
     scenarios.delayed_tasks_are_spread_through_a_backlog),
    ("a follower keeps no space for a snapshot", follow_until_the_disk_is_full,
     scenarios.small_values_fill_one_follower),
    ("a follower needs space for two copies of the values", keep_outdated_value_files,
     scenarios.large_values_fill_one_follower),
    ("a follower that has cleared its value files accepts entries", follow_without_values,
     Options(1, 3, scenario="clearing")),
    ("a full follower must replay the backlog", send_the_log_to_a_full_follower,
     scenarios.the_leader_keeps_the_log_of_a_full_follower),
    ("due tasks beyond the first batch wait for the next request", postpone_due_tasks,
     scenarios.many_tasks_are_due_together),
    ("a lack of descriptors counts as a failed disk", treat_emfile_as_disk_failure,
     scenarios.no_file_can_be_opened),
    ("a node begins with the time of its wall clock", begin_with_the_wall_clock,
     scenarios.a_clock_is_wrong_at_start),
    ("waiting claims miss tasks that become ready later", leave_waiting_claims_to_the_leader,
     scenarios.workers_disconnect_during_handoff),
    ("a task stays claimed for a client that no longer waits", keep_orphaned_leases,
     scenarios.workers_disconnect_during_handoff),
    ("a task is released although a retried claim has received it",
     release_tasks_that_were_claimed_again, scenarios.workers_retry_during_handoff),
    ("a new leader is not told about waiting claims", hide_waiters_from_new_leader,
     scenarios.many_workers_wait),
    ("the claim that has waited least is served first", serve_the_last_waiting_claim_first,
     scenarios.many_workers_wait),
    ("one task wakes all waiting claims", wake_all_waiting_claims, scenarios.many_workers_wait),
    ("a revoked token gets a task", serve_revoked_tokens,
     scenarios.a_greedy_token_is_revoked),
    ("one token takes the whole quota of waiting claims", ignore_waiter_quota_per_token,
     scenarios.a_greedy_token_is_revoked),
    ("leases expire while nobody can renew them", expire_leases_during_outage,
     scenarios.an_outage_outlasts_a_lease),
    ("leases expire while the only node is frozen", ignore_freezes,
     scenarios.a_single_node_pause_outlasts_a_lease),
    ("leases expire while all nodes are frozen", expire_leases_during_outage,
     scenarios.a_cluster_pause_outlasts_a_lease),
    ("a request is applied although its key may have expired", submit_without_deadlines,
     scenarios.a_pause_outlasts_the_keys),
    ("a request that has waited in a socket gets a new deadline", keep_connections_after_a_pause,
     scenarios.a_pause_outlasts_the_keys),
    ("a leader whose disk hangs does not step down", lead_with_a_hanging_disk,
     scenarios.the_disk_of_the_leader_hangs),
    ("workers get tasks of an unfinished import", serve_a_part_of_an_import,
     scenarios.a_worker_claims_during_an_import),
    ("an upgrade is finalized while a node runs an earlier version",
     finalize_upgrade_with_old_members, scenarios.an_upgrade_is_finalized_too_early),
)  # fmt: skip
MUTANTS: Final = {
    mutant.__name__: Mutant(description, mutant, caught_by)
    for description, mutant, caught_by in _ROWS
}


@contextmanager
def mutated(name: str) -> Iterator[None]:
    """Inject the named bug into all nodes for the duration of the block."""
    with ExitStack() as stack:

        def patch(target: Any, attribute: str, value: Any) -> None:
            stack.enter_context(mock.patch.object(target, attribute, value))

        MUTANTS[name].apply(patch)
        yield
