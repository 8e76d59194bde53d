"""Drive one Raft node: turn proposals into log entries, and committed entries into responses.

Callers and peers only queue work: ``submit`` queues a proposal, ``send`` buffers a message, ``on_frame`` notes a
peer's reply. Then they wake the engine, which does all waiting work in one round on the event loop:

    1. count    which entries are on a majority of the disks; these are committed
    2. append   the queued proposals as a log entry, if this node is the leader
    3. send     entries, acknowledgements and forwarded proposals
    4. sync     the disk in the background; when that is complete, another round runs
    5. apply    committed entries to the state machine, and respond to their clients

So on a single node a claim takes two rounds: one appends it and begins the sync, the next commits and applies it. A
timer also starts rounds, for heartbeats, elections and timeouts. ``pacing`` says when steps 2 and 5 wait a moment.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raftq_cluster.backends.poison_entry import PoisonEntryError
from raftq_cluster.backends.raft.consensus.config_log import ConfigLog
from raftq_cluster.backends.raft.consensus.consensus import Consensus
from raftq_cluster.backends.raft.consensus.environment import Environment
from raftq_cluster.backends.raft.consensus.leader_transfer import LeaderTransfer
from raftq_cluster.backends.raft.consensus.log_matching import LostCommitsError
from raftq_cluster.backends.raft.consensus.replication import NEVER_S, SnapshotTransfer
from raftq_cluster.backends.raft.engine import pacing
from raftq_cluster.backends.raft.engine.api import (
    ConfigChangeRefusedError,
    Disk,
    EngineCallbacks,
    StoppedError,
)
from raftq_cluster.backends.raft.log_entries import (
    CONFIG,
    NOOP,
    FormatTooNewError,
    Members,
    proposals_command,
)
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppliedHash,
    CommitOffer,
    Message,
    decode,
    encode,
)
from raftq_cluster.backends.raft.proposals.applier import Appended, Applier, ApplyError
from raftq_cluster.backends.raft.proposals.forwarding import ProposalForwarding
from raftq_cluster.backends.raft.proposals.proposals import Proposal
from raftq_cluster.backends.raft.storage.errors import StorageError, StorageFullError
from raftq_cluster.backends.raft.transport.api import Network, PeerError
from raftq_cluster.core.machine import Machine

_log: Final = logging.getLogger(__name__)

# While requests are pending, a round runs at least this often, to retry after lost messages.
RETRY_S: Final = 0.1
# One round applies entries for at most this long. It then returns, so that other callbacks can run.
APPLY_S: Final = 0.002
# Request timeouts are extended by this many round trips, so that a request survives a failover. The election timeout
# takes two round trips. Five more steps take one each: the pre-vote, the vote, the new leader's first entry, forwarding
# the request, and committing it.
ALLOWANCE_ROUND_TRIPS: Final = 7


class Engine:
    """Runs member ``node_id`` of a Raft group. ``applier`` starts from the snapshot that precedes the log.

    ``consensus`` runs the Raft protocol with the peers. Its ``leading_term`` is 0 until it has initialized its leader
    state, which happens shortly after ``is_leader`` becomes true. ``raft`` is the wrapper of PySyncObj, which holds the
    commit index. The state machine is ``applier.machine``.
    """

    def __init__(
        self,
        node_id: str,
        disk: Disk,
        applier: Applier,
        callbacks: EngineCallbacks,
        environment: Environment,
        network: Network,
        snapshots: SnapshotTransfer,
    ) -> None:
        self._disk = disk
        self._applier = applier
        self._callbacks = callbacks
        self._clock = environment.clock
        self._freezes = environment.freezes
        self._random = environment.random
        self._monotonic = monotonic = environment.monotonic
        self._network = network
        self._loop = asyncio.get_running_loop()
        self._round_timer = pacing.RoundTimer(self._loop, lambda: self._guard(self._round))
        self._will_send_soon = False  # whether a round is about to append and send
        self._needs_flush = False  # whether ``send`` has buffered messages since the last flush
        self._is_syncing = False
        self._is_apply_paused = False
        self._is_disk_full = False  # remembered so that a full disk is logged only once
        self.disk_allowance_s = 0  # extra seconds for timeouts while the disks are slow

        # New proposals fail while any of these three fields is set.
        self._outage = ""  # why requests fail for now; "" if there is no outage
        self._drained: asyncio.Event | None = None  # None until ``drain`` is called
        self._stop_reason = ""  # why the engine has stopped; "" while it runs
        self._formats = environment.formats
        self.max_log_format = max(self._formats)  # the highest log format that this node can read
        versions = {"log_format": applier.machine.rules, "max_format": self.max_log_format}
        log = ConfigLog(disk, applier.members, self._on_members_changed, **versions)
        self._config_log = log  # wraps ``disk``, and tracks the member list and the log format
        self.consensus = consensus = Consensus(node_id, log, self.send, snapshots, environment)
        self.raft = consensus.raft
        self.process = process = self._random.getrandbits(63)  # a random id for this process
        consensus.reads.number_from(process)
        self._forwarding = ProposalForwarding(process, consensus, applier, self.send, monotonic)
        self.claims = self._forwarding.claims  # claims that wait for tasks
        self._group_commit = pacing.GroupCommit(self._forwarding.queue, monotonic, self._wake)
        self._pipeline = pacing.Pipeline(monotonic, self._wake)
        self.transfer = LeaderTransfer(consensus, log, self.send, self._wake, monotonic)
        self._apply_delay = pacing.ApplyDelay(self.raft, self._forwarding.has_requests, monotonic)
        self.raft.restore_to(applier.index)
        self._applied_term = log.memory.term_at(applier.index)
        self._log_end_at_start = log.memory.last_term, log.memory.last_index
        self._handlers = consensus.handlers | self._forwarding.handlers

    # --- for the backend ----------------------------------------------------------------------

    def start(self) -> None:
        """Run the first round. A node that is the only voter starts its election at once."""
        self._on_members_changed()
        if self.consensus.is_alone:
            self.raft.elect_now()
        self._guard(self._round)

    def submit(self, proposal: Proposal) -> None:
        """Queue a proposal. If the engine cannot accept it, its result callback gets ``unavailable``."""
        reason = self._stop_reason or ("the node is stopping" if self._drained is not None else "")
        if self._forwarding.submit(proposal, reason or self._outage):
            self._wake()

    @property
    def pending_bytes(self) -> int:
        """The size of the submitted proposals that are not applied yet."""
        return self._forwarding.pending_bytes

    @property
    def allowance_s(self) -> int:
        """Extra seconds for the timeouts of proposals, reads and transfers, to allow for slow disks and networks."""
        return self.disk_allowance_s + round(ALLOWANCE_ROUND_TRIPS * self.raft.round_trip_s)

    @property
    def outage(self) -> str:
        """Why the engine fails all requests; "" if it does not."""
        return self._stop_reason or self._outage

    def set_outage(self, reason: str) -> None:
        """Fail waiting and new requests with ``reason``, so that clients try another node. "" ends the outage."""
        self._outage = reason
        if reason:
            self.consensus.reads.fail(StoppedError(reason))
            # Schedule a round, which will fail the waiting proposals.
            self._wake()

    @property
    def is_serving(self) -> bool:
        """Whether a leader is known and this node has applied an entry of the leader's term."""
        if self._stop_reason:
            return False
        if self.raft.is_leader:
            # A leader's term begins with the no-op entry at ``noop_index``.
            return self.raft.last_applied >= self.raft.noop_index
        return bool(self.consensus.leader) and self._applied_term == self.consensus.term

    @property
    def is_restored(self) -> bool:
        """Whether the state is at least as new as any state that this node served before its restart.

        Before the restart, the node applied only entries that were on its disk. So it is restored once it has applied
        the last of those entries. Applying an entry of a later term is also enough, because that proves that the
        remaining old entries were never committed.
        """
        return (self._applied_term, self.raft.last_applied) >= self._log_end_at_start

    @property
    def is_quiescent(self) -> bool:
        """Whether the node is serving, has no proposal of its own in progress, and has no entries left to apply.

        Uncommitted entries also count as left to apply, because they may assign a task to a client that waits at this
        node.
        """
        if not (self._forwarding.is_idle and self.is_serving):
            return False
        return self.raft.last_applied == self._config_log.memory.last_index

    @property
    def can_read_locally(self) -> bool:
        """Whether the local state is known to be up to date without ReadIndex, because this node is the only voter."""
        is_leading_alone = self.consensus.is_alone and self.consensus.is_leader and self.is_serving
        # A follower that has just been removed may have committed an offer.
        return is_leading_alone and self.raft.last_applied == self.consensus.offers.read_index

    async def read_barrier(self) -> None:
        """Wait until everything that was committed before the call is applied here.

        Raises ``StoppedError`` if the engine has stopped, or has an outage.
        """
        if not self.can_read_locally:
            await self.confirm()

    def confirm(self, *, despite_outage: bool = False) -> asyncio.Future[None]:
        """Return a future that completes when this node has applied all entries that are committed now."""
        done: asyncio.Future[None] = self._loop.create_future()
        if reason := self._stop_reason if despite_outage else self.outage:
            done.set_exception(StoppedError(reason))
        else:
            self.consensus.reads.add(done)
            self._wake()
        return done

    async def drain(self, seconds: float) -> bool:
        """Refuse new proposals, transfer leadership, and return whether all work finished within ``seconds``."""
        drained = self._drained = self._drained or asyncio.Event()
        self.transfer.begin_to_best()
        self._check_drained()
        with suppress(TimeoutError):
            await asyncio.wait_for(drained.wait(), seconds)
        return drained.is_set() and not self._stop_reason

    def _check_drained(self) -> None:
        if self._drained is None:
            return
        if self._stop_reason or (self._forwarding.is_idle and not self.transfer.transferee):
            self._drained.set()

    def stop(self, reason: str) -> None:
        """Stop permanently and fail all waiting proposals and reads. Idempotent."""
        if self._stop_reason:
            return
        self._stop_reason = reason
        self._round_timer.cancel()
        self._forwarding.stop(reason)
        self.consensus.reads.fail(StoppedError(reason))
        self._check_drained()

    def now_ms(self) -> int:
        """Return the log time for the next entry. It is never earlier than that of the last applied entry."""
        return self._clock.advance_to(self._applier.machine.now_ms)

    # --- for membership changes, snapshots and checks -----------------------------------------

    @property
    def members(self) -> Members:
        """The current members: the last member list in the log, committed or not."""
        return self._config_log.members

    @property
    def config_index(self) -> int:
        """The log index of the current member list."""
        return self._config_log.config_index

    @property
    def is_established_leader(self) -> bool:
        """Whether this node is the leader and has committed an entry of its term, so it may change the membership."""
        return self.raft.is_leader and self.raft.commit_index >= self.raft.noop_index

    @property
    def log_format(self) -> int:
        """The format of the next entry of the log."""
        return self._config_log.log_format

    @property
    def applied_format(self) -> int:
        """The log format as of the last applied entry."""
        return self._applier.machine.rules

    def on(self, kind: type[Any], handler: Callable[[str, Any], None]) -> None:
        """Register ``handler(peer, message)`` for messages of this type."""
        self._handlers[kind] = handler

    def is_connected(self, peer: str) -> bool:
        return self._network.is_up(peer)

    def refusal_by(self, peer: str) -> str:
        return self._network.refusal_by(peer)

    def is_banned(self, node_id: str) -> bool:
        """Return whether any shard has reported that the node ``node_id`` is banned. Always False without shards."""
        return self._network.is_banned(node_id)

    def send(self, peer: str, message: Message) -> bool:
        """Buffer a message until the current or next round flushes it. Return False if the network refuses it."""
        if not self._network.send(peer, encode(message)):
            return False
        self._needs_flush = True
        self._wake()
        return True

    def append_config(self, command: bytes) -> int:
        """Append a ``CONFIG`` or ``FORMAT`` entry, which takes effect at once, and return its index.

        Raises ``ConfigChangeRefusedError`` if this node is not the leader, the disk is full, or a change is pending.
        """
        if not self.is_established_leader or self.transfer.transferee or self._stop_reason:
            raise ConfigChangeRefusedError("this node is not the leader")
        if command[0] == CONFIG and self.config_index > self.raft.commit_index:
            raise ConfigChangeRefusedError("another membership change is in progress")
        try:
            self._config_log.reserve(len(command), 1)
            index = self._config_log.append(self.raft.term, command)
        except StorageFullError as error:
            raise ConfigChangeRefusedError(f"the disk is full: {error}") from error
        self._wake()
        return index

    def holds(self, index: int, term: int) -> bool:
        """Return whether this entry is committed or in the log. If so, the node needs no snapshot to reach it."""
        return index <= self.raft.commit_index or self._config_log.memory.holds(index, term)

    def install(self, index: int, term: int, machine: Machine, members: Members) -> bool:
        """Install a durable snapshot that covers the log up to ``index``. Return whether it was installed.

        The snapshot is ignored if this node has already committed ``index``, or if the engine has stopped.

        If the log holds ``(index, term)``, the entries after it are kept, because they may have been acknowledged.
        Proposals that were sent to a leader fail with ``outcome_unknown``, because the snapshot may include them.
        """
        raft = self.raft
        if self._stop_reason or index <= raft.commit_index:
            return False
        if not self._config_log.memory.holds(index, term):
            self._disk.reset_to(index, term)
        self._forwarding.abandon_sent("this node fell behind and was reset to a snapshot")
        self._applier.replace(machine, index, members)
        self._config_log.reset(index, members, machine.rules)
        raft.restore_to(index)
        self._applied_term = term
        self.consensus.restore_to(index)
        self.consensus.lacks_disk_space = False
        self._wake()
        return True

    # --- for the network (part of PeerCallbacks) ----------------------------------------------

    def on_frame(self, peer: str, frame: bytes) -> None:
        """Decode a frame and pass it to its handler. Raises ``PeerError`` if the frame is not a valid message."""
        if self._stop_reason:
            return
        message = decode(frame)
        kind = type(message)
        handler = self._handlers.get(kind)
        if handler is None:
            return
        self._guard(handler, peer, message)
        if self._needs_round_for(kind):
            self.consensus.needs_round = True

    def _needs_round_for(self, kind: type[Message]) -> bool:
        """Return whether a message may have left work for a round. A handler that sends has scheduled one itself."""
        if kind is AppendAck:
            # ``Consensus`` decides, except in a leadership transfer: the next leader may have caught up.
            return bool(self.transfer.transferee)
        if kind is CommitOffer:
            # An offer commits only entries that are on disk, and the end of each sync starts a round.
            return self.raft.commit_index < self._disk.durable_index
        return kind is not AppliedHash

    def on_received(self) -> None:
        """Schedule a round if the frames just received require one."""
        if self.consensus.needs_round:
            self.consensus.needs_round = False
            self._wake()

    def on_up(self, peer: str) -> None:
        self.consensus.on_up(peer)
        self._forwarding.on_up(peer)
        self._wake()

    def on_down(self, peer: str) -> None:
        """Handle the loss of one of the two connections with a peer. The other direction may still work."""
        self.consensus.on_down(peer, is_outbound=not self._network.is_up(peer))
        self.claims.forget(peer)
        self._wake()

    # --- the round ----------------------------------------------------------------------------

    def pause_applying(self, is_paused: bool) -> None:
        """Pause or resume applying entries.

        Applying entries adds task values to memory. A pause gives the node time to move such values to disk.
        """
        was_paused, self._is_apply_paused = self._is_apply_paused, is_paused
        if was_paused and not is_paused:
            self._wake()

    def wake(self) -> None:
        """Schedule a round. Call this when something that the previous round waited for is ready."""
        self._wake()

    def _wake(self) -> None:
        """Schedule a round, unless a round is already scheduled, or is running and has not sent its messages yet."""
        if not self._will_send_soon and not self._stop_reason:
            self._will_send_soon = True
            self._loop.call_soon(self._on_woken)

    def _on_woken(self) -> None:
        if self._will_send_soon:  # otherwise a sync or a timer has started a round meanwhile
            self._guard(self._round)

    def _on_synced(self, error: Exception | None) -> None:
        self._is_syncing = False
        if error is not None:
            self.fail(str(error))
        self._guard(self._after_sync)

    def _after_sync(self) -> None:
        """Run a round after a disk sync has finished.

        A leader skips the round if it has nothing to write, and is only waiting for its peers to acknowledge entries.
        """
        if not self.consensus.leading_term:
            self.consensus.finish_election()  # a winner becomes the leader only once its vote is on disk
        if not self.consensus.needs_peer_acks or self._disk.is_dirty or self._forwarding.queue:
            # A follower normally postpones applying entries while a sync is running. Do not postpone here: a busy
            # follower starts its next sync in this very round, so it would postpone again and again, and fall behind.
            self._round(may_delay_applying=False)

    def _round(self, *, may_delay_applying: bool = True) -> None:
        """Run one round: (1) count commits, (2) append, (3) send, (4) begin a sync, (5) apply entries.

        Step 5 runs at most once. A follower may defer it while a sync is running (``ApplyDelay``).

        If group commit is active, a leader applies (step 5) before it appends (step 2). Its clients then get their
        responses first, and can add their next requests to the new entry (``GroupCommit``).
        """
        # This round will send everything that is queued before step 3, so tell ``_wake`` not to schedule another round.
        self._will_send_soon = True
        self._count_commits()  # step 1: find out which entries are now committed
        has_applied = False
        if self.consensus.leading_term and self._group_commit.waits_for_clients:
            has_applied = self._apply()  # step 5 comes first here, because of group commit
        if self._stop_reason:
            return
        # If this node is the leader, this call also queues the proposals of its own clients for step 2.
        self._forwarding.update_leadership()
        if has_applied:
            # Let group commit wait for the next requests of the clients that were just answered. Do this after
            # ``update_leadership`` has queued the older proposals, or those would be counted as new requests.
            self._group_commit.note_responded()
        if self.transfer.transferee:
            # Advancing can end the leadership transfer, so ``transferee`` is checked again below.
            self.transfer.advance(self.allowance_s)
        if self.consensus.leading_term and not self.transfer.transferee:
            self._append_queued()  # step 2: append the queued proposals to the log
        self._forwarding.send_round()  # step 3: send messages to the peers
        self.consensus.send_round()
        if self._needs_flush:
            self._needs_flush = False
            self._network.flush()
        self._begin_sync()  # step 4: start syncing the log to disk
        # This round has finished sending, so ``_wake`` must schedule a new round for any further work.
        self._will_send_soon = False
        should_wait_for_sync = may_delay_applying and self._is_syncing
        if not self._apply_delay.is_waiting(is_syncing=should_wait_for_sync):
            if not has_applied:
                has_applied = self._apply()  # step 5: apply entries while the sync is running
            if (
                self.raft.last_applied < self.raft.commit_index
                and not self._stop_reason
                and self._can_apply()
            ):
                self._wake()  # apply the rest after other callbacks have run
        self._end_round(has_applied=has_applied)

    def _count_commits(self) -> None:
        before = self.raft.commit_index
        self.consensus.tick()
        if self.raft.commit_index > before and self.consensus.leading_term:
            has_more = self._in_flight() > 0 or self._forwarding.queue.operations > 0
            self._pipeline.note_committed(has_more=has_more)

    def _in_flight(self) -> int:
        return self._config_log.memory.last_index - self.raft.commit_index

    def _end_round(self, *, has_applied: bool) -> None:
        """Complete the reads that waited for the applied entries, fail overdue proposals, and set the timer."""
        if has_applied:
            self._forwarding.note_applied(self._applied_term)
            self._callbacks.applied()
        self.consensus.reads.release(self.raft.last_applied)
        if self._forwarding.is_expiry_due():
            self._forwarding.expire(self.allowance_s, self._outage)
        self._check_drained()
        self._set_timer()

    def _set_timer(self) -> None:
        """Set the timer for the next round.

        A round is needed when a Raft timer is due, to retry requests, to tell followers of a commit, or to apply
        entries that were delayed.
        """
        if self._stop_reason:
            return
        delay_s = self.raft.due_in_s()
        if delay_s < pacing.STEP_S:
            delay_s = pacing.STEP_S
        elif delay_s > RETRY_S and (self.transfer.transferee or self._forwarding.has_requests()):
            delay_s = RETRY_S
        if (notice_due_s := self.consensus.replication.notice_due_s) != NEVER_S:
            delay_s = min(delay_s, max(notice_due_s - self._monotonic(), 0.001))
        if self.raft.last_applied < self.raft.commit_index:
            delay_s = min(delay_s, pacing.APPLY_EVERY_S)
        self._round_timer.set(delay_s)

    def _begin_sync(self) -> None:
        if self._is_syncing or not self._disk.is_dirty:
            return
        try:
            self._disk.begin_sync(self._on_synced)
        except StorageFullError as error:
            # Entries stay buffered and their callers wait; the next round tries again.
            self._note_full(error)
        else:
            self._is_syncing = True
            self._is_disk_full = False

    def _note_full(self, error: StorageFullError) -> None:
        if not self._is_disk_full:
            self._is_disk_full = True
            _log.error("the disk is full: operations wait or are refused: %s", error)

    def _append_queued(self) -> None:
        """Append the queued proposals. Group commit may delay them, so that more proposals can share one log entry."""
        queue = self._forwarding.queue
        entries = self._config_log.memory
        while queue.operations and not self._stop_reason:
            if (
                (in_flight := self._in_flight())
                and not queue.is_entry_full()
                and self._pipeline.keep_waiting(in_flight, is_syncing=self._is_syncing)
            ):
                return
            if self._apply_delay.is_behind(entries.last_index) or self._group_commit.keep_waiting():
                return
            self._append_entry(queue.take_entry())

    def _append_entry(self, proposals: list[Proposal]) -> None:
        """Append one log entry with these proposals, plus any waiting claims for the tasks that they insert."""
        was_frozen = self._freezes.pop_freeze()
        now_ms = self.now_ms()
        seed = self._random.getrandbits(64)
        encode_entry = self._formats[self._config_log.log_format].encode_entry
        self._group_commit.note_appended(len(proposals))
        with_claims = proposals + self.claims.take_claims_for(proposals)
        origins, segments = [], []
        for proposal in with_claims:
            origins.append(proposal.origin)
            segments.append(proposal.data)
        command = proposals_command(origins, encode_entry(now_ms, seed, segments))
        was_stalled = self._pipeline.begin_entry(self._in_flight())
        try:
            if was_frozen or was_stalled:
                self._config_log.append(self.raft.term, bytes((NOOP,)))
            index = self._config_log.append(self.raft.term, command)
        except StorageFullError as error:
            self._note_full(error)
            # Reject only ``proposals``, not the extra claims in ``with_claims``. Each of those claims keeps waiting at
            # the node that received it, and that node submits it when a task is ready.
            self._forwarding.reject(proposals, "store_full", f"the disk is full: {error}")
        else:
            self._applier.note_appended(index, Appended(command, now_ms, seed, with_claims))
            # If a follower's clients wait for this entry, tell that follower as soon as the entry is committed.
            for proposal in with_claims:
                if proposal.forwarded_by:
                    self.consensus.replication.await_commit(proposal.forwarded_by, index)

    def _can_apply(self) -> bool:
        """Return whether the next entry can be applied now: the entry is in memory, and applying is not paused.

        After a result of False, the engine is woken when the entry has been read from disk, or the pause has ended.
        """
        return not self._is_apply_paused and self._disk.memory.request(self._applier.index + 1)

    def _apply(self) -> bool:
        """Apply committed entries for up to ``APPLY_S``, and return whether any were applied."""
        applied = self.raft.last_applied
        commit = self.raft.commit_index
        if applied >= commit or not self._can_apply():
            return False
        deadline = self._monotonic() + APPLY_S
        began_cpu_s = self._applier.cpu_time()
        while applied < commit and not self._stop_reason:
            try:
                term, command = self._disk.memory.entry(applied + 1)
                self._applier.apply(applied + 1, command)
            except PoisonEntryError as error:
                _log.exception("the state machine raised an exception")
                self.fail(str(error))
                return False
            except (ApplyError, LookupError, ValueError) as error:
                self.fail(f"entry {applied + 1} of the log cannot be applied: {error}")
                return False
            applied += 1
            self._applied_term = term
            if applied < commit and (self._monotonic() > deadline or not self._can_apply()):
                break
        self._applier.cpu_s += self._applier.cpu_time() - began_cpu_s
        self.raft.last_applied = applied
        self._config_log.forget_before(applied)
        return True

    def _on_members_changed(self) -> None:
        self.consensus.apply_configuration()
        self._callbacks.members_changed()

    def _guard(self, step: Callable[..., None], *arguments: object) -> None:
        """Run a step of the engine. If it raises, stop the node, because the engine's state is then unknown."""
        if self._stop_reason:
            return
        try:
            step(*arguments)
        except PeerError:
            # A peer has caused this error, so keep running. The network layer closes that peer's connection.
            raise
        except LostCommitsError as error:
            self._callbacks.lost_commits(str(error))
        except (StorageError, FormatTooNewError) as error:
            self.fail(str(error))
        except Exception as error:  # noqa: BLE001 - continuing after any error could lose writes
            _log.exception("a round has failed")
            self.fail(f"the Raft engine has failed: {error!r}")

    def fail(self, reason: str) -> None:
        """Stop permanently after a fatal error. Only the first error is reported."""
        if not self._stop_reason:
            self.stop(reason)
            self._callbacks.failed(reason)
