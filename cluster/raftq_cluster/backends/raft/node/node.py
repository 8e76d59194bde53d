"""Open everything that a running node needs, starting with the disk, and close it in reverse order.

``RaftNode`` builds the engine and the parts around it: checks, membership and snapshots. It passes events between
them, and calls their ``tick`` methods once a second. ``files`` opens the data directory for it.
"""

import asyncio
import logging
import shlex
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftq_cluster.backends.api import Sink
from raftq_cluster.backends.lasting_failure import LastingFailure, warnings_of
from raftq_cluster.backends.late_claims import without_late_claims
from raftq_cluster.backends.raft.checks.clock_monitor import ClockMonitor
from raftq_cluster.backends.raft.checks.digest_check import DigestCheck
from raftq_cluster.backends.raft.checks.divergence import (
    Divergence,
    divergence_message,
    divergence_report,
    lost_commits_report,
)
from raftq_cluster.backends.raft.checks.hash_check import HashCheck
from raftq_cluster.backends.raft.checks.peer_positions import rollback_report
from raftq_cluster.backends.raft.checks.rollback_detector import RollbackDetector
from raftq_cluster.backends.raft.consensus import pysyncobj_overrides
from raftq_cluster.backends.raft.consensus.environment import Environment
from raftq_cluster.backends.raft.consensus.library_check import verify_library
from raftq_cluster.backends.raft.engine.api import StoppedError
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.engine.rpc import PeerRpc
from raftq_cluster.backends.raft.health.disk_space import DiskSpace, reserve_bytes
from raftq_cluster.backends.raft.health.disk_watch import DiskWatch
from raftq_cluster.backends.raft.health.election_rate import ElectionRate
from raftq_cluster.backends.raft.health.leftovers import Leftovers
from raftq_cluster.backends.raft.health.member_status import MemberStatuses, StorageUse
from raftq_cluster.backends.raft.health.status_log import StatusLog
from raftq_cluster.backends.raft.log_entries import Member
from raftq_cluster.backends.raft.membership.admin import ClusterAdmin
from raftq_cluster.backends.raft.membership.changes import MembershipChanges
from raftq_cluster.backends.raft.membership.discovery import PeerDiscovery
from raftq_cluster.backends.raft.membership.format_upgrade import FormatUpgrade
from raftq_cluster.backends.raft.membership.join_handler import JoinHandler
from raftq_cluster.backends.raft.membership.peer_check import (
    check_peer,
    known_peers,
    old_version_message,
)
from raftq_cluster.backends.raft.membership.peer_handler import PeerHandler
from raftq_cluster.backends.raft.membership.plans import refusal_to_grow
from raftq_cluster.backends.raft.messages import Message, SnapshotAck, SnapshotChunk
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.node.files import NodeFiles, open_files
from raftq_cluster.backends.raft.proposals.proposals import pack_proposals
from raftq_cluster.backends.raft.snapshots.compaction import Compactor, max_lagging_entries
from raftq_cluster.backends.raft.snapshots.outgoing import Sources
from raftq_cluster.backends.raft.snapshots.purge import Purger
from raftq_cluster.backends.raft.snapshots.receiver import SnapshotReceiver
from raftq_cluster.backends.raft.snapshots.sender import SnapshotSender
from raftq_cluster.backends.raft.storage.data_dir import OLDER_COPY_REPORT_NAME
from raftq_cluster.backends.raft.storage.errors import CorruptError, StorageError
from raftq_cluster.backends.raft.storage.log_reader import LogReader
from raftq_cluster.backends.raft.storage.store import DurableLog
from raftq_cluster.backends.raft.transport import api
from raftq_cluster.backends.raft.transport.fence import fence_report
from raftq_cluster.backends.raft.values.reader import ValueReader
from raftq_cluster.backends.raft.values.repair import fetch_values, serve_values
from raftq_cluster.backends.raft.values.spiller import Spiller
from raftq_cluster.backends.readiness import Readiness
from raftq_cluster.backends.sinks import discard_outcomes
from raftq_cluster.backends.status import NO_LIMIT, Load, NodeLimit
from raftq_cluster.backends.values.loading import ValueLoader
from raftq_cluster.backends.values.references import Reference
from raftq_cluster.backends.values.source import Loaded
from raftq_cluster.config import StartError
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import Tick
from raftq_cluster.core.outcomes import Outcome

_log: Final = logging.getLogger(__name__)

# How long a starting node with peers waits for a leader. After that it logs a warning and starts without one.
LEADER_WAIT_S: Final = 3.0
# How long a stopping node waits for submitted operations. After that their outcome is unknown.
DRAIN_S: Final = 10.0
TICK_S: Final = 1.0  # interval of the periodic checks and status reports
# The timeout of a readiness probe is extended by this much while the node still hears from its leader. Such a node is
# probably only busy.
BUSY_ALLOWANCE_S: Final = 0.5
# A node shuts down if the leader lacks some of the node's committed entries. Before that, the node tells its peers by
# sending this many status reports. A peer that is reconnecting could miss a single report.
LAST_REPORTS: Final = 3
LACKS_VALUES: Final = (
    'this node has empty value files; see "A node has empty value files" in docs/recovery.md'
)


class RaftNode:
    """A running node, made by ``open``.

    You can still read ``applier`` and ``engine`` after ``close``; they no longer change.
    """

    # Components that move task values to disk and read them back. Created by ``_set_up_values``.
    value_reader: ValueReader
    values: ValueLoader
    _spiller: Spiller
    # Components that monitor this node and its peers. Created by ``_set_up_checks``.
    statuses: MemberStatuses
    hash_check: HashCheck
    digests: DigestCheck
    _rollback_detector: RollbackDetector
    disk_watch: DiskWatch
    _disk_space: DiskSpace
    _status_log: StatusLog
    _election_rate: ElectionRate
    _leftovers: Leftovers
    _readiness: Readiness
    # Components that add, remove and discover members. Created by ``_set_up_membership``.
    membership: MembershipChanges
    _join_handler: JoinHandler
    _discovery: PeerDiscovery
    # Components that take and receive snapshots. Created by ``_set_up_snapshots``.
    _compactor: Compactor
    _receiver: SnapshotReceiver
    purger: Purger

    def __init__(
        self,
        files: NodeFiles,
        env: NodeEnvironment,
        peer_handler: PeerHandler,
        on_fatal: Callable[[str], None],
    ) -> None:
        self.identity = files.identity
        self.applier = files.recovered.applier
        self.applier.on_events(env.events)
        self._files = files
        self._network = env.network
        self._peer_handler = peer_handler
        self._on_fatal = on_fatal
        self.on_outage: Callable[[str], None] = lambda _outage: None
        self._in_thread = env.in_thread
        self._monotonic = env.monotonic
        self._is_started = False  # true once ``open`` has finished waiting for a leader
        self._last_index_at_start = files.store.wal.memory.last_index
        self._timer: asyncio.TimerHandle | None = None  # calls ``_tick``
        # The sequence number of the latest write to the log or the vote, as of the last ``_tick``. If the number is the
        # same at the next ``_tick``, the log is idle.
        self._last_write_number = files.store.last_number

        # Disk space, updated at least once a second by ``_check_disk_space``.
        self._disk_free_bytes = sys.maxsize
        self.disk_left_bytes = sys.maxsize  # the part of the free space that new tasks may use
        # The disk counts as full when ``disk_left_bytes`` falls below this reserve.
        self._min_disk_left_bytes = reserve_bytes(
            env.compaction_limits.min_disk_free_bytes, env.segment_bytes
        )
        self._segment_bytes = env.segment_bytes
        self._spare_reserve_bytes = 0  # see ``Load.spare_reserve_bytes``
        self._max_memory_bytes = env.max_memory_bytes
        self._others_max_memory = NO_LIMIT

        self._set_up_engine(files, env)
        self._set_up_values(files, env)
        self._set_up_checks(files, env)
        # This must follow ``_set_up_checks``, which creates ``statuses``.
        self._set_up_membership(env)
        self._set_up_snapshots(files, env)

    def _set_up_engine(self, files: NodeFiles, env: NodeEnvironment) -> None:
        # The engine, the snapshot sender and the clock monitor need each other, but the engine is created last. So the
        # sender reaches the engine through methods of this class, and the monitor is given the engine later.
        self._runner = env.runner()
        wal = files.store.wal
        self._sender = SnapshotSender(
            files.store.snapshots,
            self._send,
            env.monotonic,
            base_index=lambda: wal.memory.base_index,
            on_delivered=self._on_snapshot_delivered,
            sources=self._snapshot_sources,
        )
        self._clocks = ClockMonitor(
            self.identity.node_id, env.clock, env.monotonic, env.max_clock_skew_ms
        )
        self._disk = DurableLog(files.store, self._runner, env.monotonic)
        self.engine = self._make_engine(env)
        self.engine.raft.raise_commit(wal.commit_index)
        self._clocks.engine = self.engine
        self._wal = wal
        self._log_reader = LogReader(wal, env.in_thread, self.engine.wake, self.engine.fail)
        wal.note_applied(self.applier.index)
        self.rpc = PeerRpc(self.engine)

    def _make_engine(self, env: NodeEnvironment) -> Engine:
        self.applier.cpu_time = env.cpu_time
        environment = Environment(
            clock=env.clock,
            random=env.random,
            monotonic=env.monotonic,
            freezes=env.freezes,
            timing=env.timing,
            may_lead=self._clocks.may_lead,
            may_append=self._may_append,
            is_eligible=self._is_eligible,
            formats=env.formats,
            new_log_format=min(env.new_log_format, max(env.formats)),
        )
        return Engine(
            self.identity.node_id,
            self._disk,
            self.applier,
            callbacks=self,
            environment=environment,
            network=env.network,
            snapshots=self._sender,
        )

    def _set_up_values(self, files: NodeFiles, env: NodeEnvironment) -> None:
        self.value_reader = ValueReader(
            files.store, self._machine, env.in_thread, self._fetch_values
        )
        self.values = ValueLoader(self.value_reader, self.applier.announce_claimable)
        self.applier.call_sink = self._call_sink
        serve_values(self.rpc, self.value_reader, self._machine)
        self._spiller = Spiller(
            files.store,
            self._machine,
            env.spill_limits,
            in_thread=env.in_thread,
            pause=self.engine.pause_applying,
            fail=self.engine.fail,
        )

    def _call_sink(self, sink: Sink, index: int, outcomes: Sequence[Outcome]) -> None:
        self.values.call_sink(without_late_claims(sink, self.engine.now_ms), index, outcomes)

    def _machine(self) -> Machine:
        return self.applier.machine

    async def _fetch_values(self, wanted: Sequence[Reference]) -> Loaded:
        return await fetch_values(self.rpc, sorted(self.engine.consensus.peers()), wanted)

    def _set_up_checks(self, files: NodeFiles, env: NodeEnvironment) -> None:
        self._rollback_detector = RollbackDetector(
            files.peer_positions, self.engine, env.in_thread, self.engine.fail
        )
        self.statuses = MemberStatuses(
            self.engine,
            self._clocks,
            self._rollback_detector,
            self.identity.node_id,
            env.monotonic,
        )
        self.disk_watch = DiskWatch(self._disk, self.engine, self.statuses, self._is_eligible)
        self._disk_space = DiskSpace(
            self.engine,
            self.statuses,
            self._wal.memory,
            reserve=self._min_disk_left_bytes,
            segment_bytes=env.segment_bytes,
        )
        self.statuses.on_report = self._disk_space.on_report
        me = self.identity.node_id
        engine = self.engine
        applier = self.applier
        self.hash_check = HashCheck(me, engine, applier, env.monotonic, self._on_diverged)
        self.digests = DigestCheck(
            me, engine, applier, self.values, env.monotonic, self._on_diverged
        )
        self._tick_failure = LastingFailure("the periodic checks of this node fail")
        self._status_log = StatusLog(env.monotonic)
        self._election_rate = ElectionRate(env.monotonic)
        self._leftovers = Leftovers(files.data_dir)
        self._readiness = Readiness(
            lambda: engine.confirm(despite_outage=True),
            lambda: engine.allowance_s + BUSY_ALLOWANCE_S * engine.consensus.is_leader_alive(),
            self._explain_outage,
            self._set_outage,
            lambda: self.value_reader.failure.warning,
        )

    def _set_up_membership(self, env: NodeEnvironment) -> None:
        node_id = self.identity.node_id
        data_dir_id = self.identity.data_dir_id
        member = Member(node_id, env.network.address, voter=True, data_dir_id=data_dir_id)
        upgrade = FormatUpgrade(self.engine, self.statuses)
        self.membership = MembershipChanges(
            self.engine,
            self.rpc,
            upgrade,
            member,
            env.monotonic,
            refusal_to_grow(env.plan, node_id),
        )
        self._join_handler = JoinHandler(self.identity, self.engine, self.membership)
        self._discovery = PeerDiscovery(
            self.identity, env.plan, self._request, self.engine.fail, self.members_changed
        )

    def _set_up_snapshots(self, files: NodeFiles, env: NodeEnvironment) -> None:
        self.engine.on(SnapshotAck, self._on_snapshot_ack)
        self.engine.on(SnapshotChunk, self._on_snapshot_chunk)
        self._compactor = Compactor(
            files.store,
            self.applier,
            self.engine.fail,
            last_bytes=files.recovered.snapshot_bytes,
            limits=env.compaction_limits._replace(
                min_disk_free_bytes=self._min_disk_left_bytes,
                entries_lagging=max_lagging_entries(env.max_memory_bytes),
            ),
            in_thread=env.in_thread,
            needed_from=self._needed_from,
        )
        self.purger = Purger(
            files.store,
            self.applier,
            self._compactor,
            self._spiller,
            self.engine.wake,
            segment_bytes=env.segment_bytes,
        )
        self._receiver = SnapshotReceiver(
            files.store,
            self.engine,
            self._compactor,
            self.applier,
            in_thread=env.in_thread,
            monotonic=env.monotonic,
            reserve_bytes=self._min_disk_left_bytes,
        )
        self._receiver.on_installed = self._report_disk_space

    # --- starting and stopping -----------------------------------------------------------------

    @classmethod
    async def open(
        cls,
        directory: Path,
        node_id: str,
        env: NodeEnvironment,
        on_fatal: Callable[[str], None],
        on_loader: Callable[[ValueLoader], None],
    ) -> "RaftNode":
        """Open the directory, load the state, and wait until the node has caught up with the log.

        ``on_loader`` receives the loader for task values on disk. It is called before any entry is applied, because the
        event listener may need to load values during the replay.

        Raises:
            StartError: the node cannot start; the message tells the operator why.
        """
        verify_library(pysyncobj_overrides.installed_library())
        peer_handler = PeerHandler(max(env.formats))
        try:
            files = await open_files(directory, node_id, env, peer_handler)
        except CorruptError as error:
            raise StartError(error.with_remedy(directory)) from error
        except StorageError as error:
            raise StartError(str(error)) from error
        node = cls(files, env, peer_handler, on_fatal)
        on_loader(node.values)
        try:
            await node._start()
        except BaseException:
            await node.close(0.0)
            raise
        return node

    async def _start(self) -> None:
        """Accept peers, start the engine, and wait until the node has caught up or ``LEADER_WAIT_S`` has passed."""
        peer_handler = self._peer_handler
        me = self.identity
        peer_handler.me = api.PeerIdentity(me.cluster_id, me.node_id, me.data_dir_id)
        peer_handler.check_membership = self._check_membership
        peer_handler.handle_request = self._join_handler.handle_request
        peer_handler.on_peer_connected = self.statuses.on_peer_connected
        peer_handler.check_version = self._check_version
        peer_handler.check_rollback = self._rollback_detector.check_rollback
        peer_handler.mark_unusable = self._mark_rolled_back
        peer_handler.engine = self.engine
        self._compactor.is_replaying = True
        self.engine.start()
        self._tick()
        try:
            async with asyncio.timeout(LEADER_WAIT_S if self._has_peers() else None):
                # Serve only once each member has had the chance to say that this cluster was replaced.
                await self._network.wait_until_tried()
                await self.engine.read_barrier()
        except StoppedError as error:
            raise StartError(self._fatal_message(str(error))) from error
        except TimeoutError:
            _log.warning("no leader is known yet; the node keeps looking for one")
            self._readiness.start(is_ready=False)
        else:
            self._readiness.start(is_ready=True)
        # Measure the disk again. The earlier measurement set space aside for the entries that were not yet replayed.
        self._check_disk_space()
        self._compactor.is_replaying = False
        self._is_started = True

    async def close(self, drain_s: float = DRAIN_S) -> None:
        """Wait up to ``drain_s`` for pending operations, fail the rest, and release all resources. Call it once.

        After a successful drain, a last snapshot may take another ``drain_s``.
        """
        is_drained = await self.engine.drain(drain_s)
        self.engine.stop("the node has stopped" if is_drained else "the node had to stop")
        if self._timer is not None:
            self._timer.cancel()
        self._readiness.stop()
        for _ in range(LAST_REPORTS if self.statuses.has_lost_commits else 0):
            self.statuses.tick()
            self._network.flush()
            await asyncio.sleep(TICK_S)
        self._discovery.close()
        self.membership.close()
        self.rpc.close()
        await self.digests.close()
        await self._receiver.close()
        self._sender.close()
        # Disconnect before the final snapshot below, so that peers do not wait for this node while it writes.
        await self._network.stop()
        # Take a final snapshot only after a clean drain, because a fatal error may have corrupted the state.
        if is_drained:
            await self._compactor.take_last_snapshot(drain_s)
        await self._compactor.close()
        await self._log_reader.close()
        await self._spiller.close()
        await self.value_reader.close()
        await self._rollback_detector.close()
        self._runner.close()
        await self._in_thread(self._files.store.close)
        self._files.data_dir.close()

    # --- readiness -----------------------------------------------------------------------------

    def lasting_failures(self) -> tuple[str, ...]:
        """Return a warning for each kind of background work that keeps failing, and for other lasting risks."""
        parts = (self.value_reader, self._log_reader, self._compactor, self._receiver, self._sender)
        return (
            warnings_of(
                *[part.failure for part in (*parts, self._rollback_detector, self.membership)],
                self._tick_failure,
            )
            + self._election_rate.warnings()
            + self._leftovers.warnings()
            + ((LACKS_VALUES,) if self.lacks_values else ())
        )

    @property
    def lacks_values(self) -> bool:
        """Whether this node has cleared value files, and has not installed a snapshot since."""
        return bool(self._files.store.inventory.cleared)

    def _explain_outage(self) -> str:
        if not self.engine.consensus.is_leader_alive():
            return "the cluster has no leader, or this node cannot reach it"
        if self.statuses.disk_stalled:
            return "the disk of this node is stalled"
        if self.lacks_values:
            return LACKS_VALUES
        if self.disk_watch.is_stuck:
            return "the disk of this node is full"
        return "this node has not caught up with the cluster"

    def _set_outage(self, outage: str) -> None:
        self.engine.set_outage(outage)
        self.on_outage(outage)

    # --- for the engine (EngineCallbacks) ------------------------------------------------------

    def applied(self) -> None:
        """Do the upkeep that follows applying log entries, such as moving values to disk and taking a snapshot."""
        self._wal.note_applied(self.applier.index)
        self._files.store.note_committed(self.engine.raft.commit_index)
        self._spiller.consider()
        if self._wal.memory.appended_bytes >= self._disk_space.measure_at_bytes:
            self._report_disk_space()
        # To save time, check only every few entries whether a snapshot is due.
        if self.applier.index >= self._compactor.next_index:
            self._compactor.consider()
        if len(self.engine.members) > 1:  # ``_has_peers``, inlined for speed
            self.hash_check.applied()
        if self.engine.is_established_leader and self.applier.machine.is_behind():
            self._continue_due_work()

    def _continue_due_work(self) -> None:
        """Propose a ``Tick``, because the last entry has left work undone, such as making many delayed tasks ready."""
        for proposal in pack_proposals([Tick()], self.applier.index, discard_outcomes):
            self.engine.submit(proposal)

    def members_changed(self) -> None:
        """Update the peers to which the network connects."""
        self._network.set_peers(self._discovery.addresses(self._known_peers()))

    def failed(self, reason: str) -> None:
        """Report a fatal error to ``on_fatal``. During the start, ``open`` raises ``StartError`` instead."""
        if self._is_started:
            self._on_fatal(self._fatal_message(reason))

    def _fatal_message(self, reason: str) -> str:
        """Return ``reason``, plus the recovery command if a log entry crashed the state machine.

        The command contains local paths, so it is kept out of ``reason``, which clients see.
        """
        if self.applier.poison is None:
            return reason
        directory = self._files.data_dir.path.absolute()
        old = shlex.quote(str(directory))
        new = shlex.quote(f"{directory}-recovered")
        return self.applier.poison.with_remedy(f"--data-dir {old} --new-data-dir {new}")

    # --- members and their connections ---------------------------------------------------------

    def administration(self) -> ClusterAdmin:
        """Return the object that executes an operator's membership commands."""
        return ClusterAdmin(self.identity, self.engine, self.membership, self._network)

    def _has_peers(self) -> bool:
        return len(self.engine.members) > 1

    def _known_peers(self) -> tuple[Member, ...]:
        in_log = self.engine.consensus.member_lists
        found = self._discovery
        return known_peers(in_log, found.committed_list, found.uncommitted_members)

    def _check_membership(self, peer: api.PeerIdentity) -> str:
        return check_peer(self.identity.cluster_id, self._known_peers(), peer)

    def _check_version(self, peer: api.PeerIdentity) -> str:
        if peer.max_log_format < self.engine.log_format:
            return old_version_message(peer.node_id, peer.max_log_format, self.engine.log_format)
        return ""

    def _is_eligible(self, voter: str) -> bool:
        """Return whether a voter is fit to lead. A voter with a skewed clock or a full disk is not."""
        return self._clocks.is_eligible(voter) and self.statuses.has_disk_space(voter)

    def _may_append(self, size_bytes: int) -> bool:
        # A node that lacks the values of earlier entries must not count towards a majority (``values/DESIGN.md``).
        return not self.lacks_values and self._disk_space.may_append(size_bytes)

    async def _request(self, address: str, request: bytes, timeout_s: float) -> bytes:
        return await self._network.ask(address, request, timeout_s=timeout_s)

    # --- snapshots -----------------------------------------------------------------------------

    def _send(self, peer: str, message: Message) -> bool:
        return self.engine.send(peer, message)

    def _snapshot_sources(self) -> Sources:
        formats = self.applier.formats
        request = self._compactor.request_snapshot
        return Sources(self.value_reader, formats, self._in_thread, request, self.engine.fail)

    def _on_snapshot_delivered(self, peer: str, index: int) -> None:
        self.engine.consensus.replication.on_snapshot_delivered(peer, index)

    def _on_snapshot_ack(self, peer: str, ack: SnapshotAck) -> None:
        if self.engine.consensus.is_leader:
            self._sender.on_ack(peer, ack, self.engine.consensus.term)

    def _on_snapshot_chunk(self, peer: str, chunk: SnapshotChunk) -> None:
        consensus = self.engine.consensus
        # Compare with ``raft.leader``, so that chunks are accepted even if the leader's heartbeats are late.
        # ``consensus.leader`` would be "" in that case.
        is_from_leader = chunk.term == consensus.term and peer == consensus.raft.leader
        # Ignore chunks until the current term is on disk. Installing a snapshot may truncate the log, which is unsafe
        # before then (``Consensus._may_truncate``).
        if is_from_leader and consensus.is_term_durable:
            self._receiver.on_chunk(peer, chunk)

    def _needed_from(self, silence_s: float) -> int | None:
        """Return the lowest log index for the peers that receive a snapshot, or have replied within ``silence_s``."""
        since_s = self._monotonic() - silence_s
        needed = self.engine.consensus.replication.needed_from(since_s)
        snapshot_index = self._sender.oldest_index()
        if snapshot_index is None:
            return needed
        return snapshot_index + 1 if needed is None else min(needed, snapshot_index + 1)

    # --- once a second -------------------------------------------------------------------------

    def _tick(self) -> None:
        try:
            self._run_periodic_checks()
            self._tick_failure.clear()
        except Exception as error:
            self._tick_failure.note(f"internal error ({type(error).__name__})")
            raise
        finally:  # keep the timer running after an error
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _run_periodic_checks(self) -> None:
        replay_end = min(self._last_index_at_start, self.engine.raft.commit_index)
        self._files.progress.note_replayed(self.applier.index, replay_end)
        self._check_disk_space()
        self._mark_idle_log()
        self._leftovers.tick()
        self._receiver.tick()
        self.purger.tick(self.disk_left_bytes - self._min_disk_left_bytes)
        self.value_reader.tick()
        self.membership.tick()
        self.disk_watch.tick(
            lacks_snapshot=self._receiver.is_disk_full, is_started=self._is_started
        )
        self._check_other_members()
        self.statuses.tick()
        self._clocks.tick()
        self.hash_check.tick()
        self._rollback_detector.tick()
        self.digests.tick()
        engine = self.engine
        is_leaderless = not engine.consensus.leader and self._has_peers()
        self._discovery.tick(self._known_peers(), engine.config_index, is_leaderless=is_leaderless)
        self._election_rate.tick(engine.raft.term, has_leader=bool(engine.consensus.leader))
        self._status_log.tick(
            engine.consensus.leader,
            engine.raft.term,
            self.statuses.members(),
            self.disk_left_bytes,
            self._min_disk_left_bytes,
        )

    def load(self) -> Load:
        """Return how much memory and disk the state takes, and how much disk is left."""
        machine = self.applier.machine
        return Load(
            *machine.usage(),
            disk_free_bytes=self.disk_left_bytes,
            stored_bytes=machine.stored_bytes,
            value_file_bytes=self._files.store.inventory.total_bytes,
            disk_room=self._disk_space.room(),
            max_memory=self._others_max_memory,
            overhead_bytes=machine.overhead_bytes(),
            log_format=machine.rules,
            seq=machine.seq,
            spare_reserve_bytes=self._spare_reserve_bytes,
        )

    def _check_other_members(self) -> None:
        """Record the other voters' lowest memory limit, and help followers with a full disk to catch up."""
        consensus = self.engine.consensus
        statuses = self.statuses
        limits = [
            NodeLimit(max_bytes, voter)
            for voter in consensus.voters
            if (max_bytes := statuses.report_of(voter).storage.max_memory_bytes) is not None
        ]
        self._others_max_memory = min(limits, default=NO_LIMIT)
        for peer in consensus.peers():
            progress = consensus.replication.of(peer)  # None unless this node is the leader
            storage = statuses.report_of(peer).storage
            if progress is not None and progress.is_up and storage.is_stuck:
                load = self.load()
                its_bytes = (storage.memory_bytes or 0) + (storage.value_file_bytes or 0)
                has_shrunk = load.memory_bytes + load.stored_bytes <= its_bytes * 3 // 4
                # This follower accepts no entries. Let it catch up from a snapshot in three cases:
                # - The leader's state is at least a quarter smaller than the follower's, and so may fit.
                # - The leader has already dropped log entries that the follower needs, so only a snapshot can help.
                # - The follower has cleared its value files, and accepts only a snapshot.
                is_behind_log = progress.next < self._wal.memory.first_index
                if has_shrunk or is_behind_log or storage.lacks_values:
                    self._compactor.serve_full_follower(progress.next)

    def _mark_idle_log(self) -> None:
        """If the log was idle since the last ``_tick``, add a record of how far it is synced and committed.

        Without that record, recovery could mistake damage in the last entries for an interrupted write.
        """
        store = self._files.store
        store.note_committed(self.engine.raft.commit_index)
        if store.last_number == self._last_write_number:
            store.wal.mark()
        self._last_write_number = store.last_number

    def _report_disk_space(self) -> None:
        self._check_disk_space()
        self.statuses.tick()

    def _check_disk_space(self) -> None:
        try:
            self._disk_free_bytes = self._files.data_dir.free_bytes()
        except StorageError as error:
            self._on_lost_directory(error)
        # If the leader's snapshot does not fit, this node's own log may be in its way. Compact it as on a full disk.
        self._compactor.tick(0 if self._receiver.is_disk_full else self._disk_free_bytes)
        self.disk_left_bytes = self._compactor.task_capacity_bytes(self._disk_free_bytes)
        self._spare_reserve_bytes = self._compactor.spare_reserve_bytes(self._segment_bytes)
        # Let the compaction of mostly unused value files take up to half of the disk reserve, because it frees more
        # space than it uses.
        self._spiller.tick(self.disk_left_bytes - self._min_disk_left_bytes // 2)
        if self._spiller.is_disk_full or self._receiver.is_disk_full:
            self.disk_left_bytes = min(self.disk_left_bytes, 0)
        room_bytes = self.disk_left_bytes - self._min_disk_left_bytes
        if room_bytes > 0:
            room_bytes += self._compactor.expendable_log_bytes()
        load = self.load()
        self._disk_space.note_measured(
            room_bytes, self.applier.index, load.value_bytes // max(1, load.tasks)
        )
        self.statuses.is_full = room_bytes < 0
        self.statuses.storage = StorageUse(
            load.memory_bytes,
            load.value_file_bytes,
            self._max_memory_bytes,
            self._compactor.used_bytes(),
            room_bytes,
            self.disk_watch.is_stuck,
            lacks_values=self.lacks_values,
        )

    # --- a data directory that cannot be used any more -----------------------------------------

    def _on_diverged(self, divergence: Divergence) -> None:
        """Stop this diverged node and mark its directory unusable. Blocks, so that no request is served meanwhile."""
        identity = self.identity
        self._network.flush()  # send buffered messages now, because the engine is about to stop
        report = divergence_report(identity.node_id, identity.cluster_id, divergence)
        path = self._mark_diverged(report)
        self.engine.fail(divergence_message(identity.node_id, divergence, path))

    def lost_commits(self, evidence: str) -> None:
        """Stop this node, because it has committed entries that the leader lacks. Blocks.

        This node may have the last copy of these entries. If it kept running, the leader would overwrite them.
        """
        self.statuses.has_lost_commits = True
        path = self._mark_diverged(lost_commits_report(self.identity.node_id, evidence))
        self.engine.fail(f"{evidence}: the node stops, and {path} says what to do")

    def _mark_diverged(self, report: str) -> str:
        """Keep the node from starting with this data directory again, by writing ``report`` into the directory.

        Return the report's path, for the error message. If the write fails, return a pointer to the documentation.
        """
        try:
            return str(self._files.data_dir.mark_unusable(report))
        except StorageError as error:
            return f"no report could be written ({error}); docs/recovery.md"

    def _mark_rolled_back(self, rejection: api.RolledBackError) -> None:
        """Record on disk that this data directory is out of date, so that it cannot be used. Blocks.

        Only peers can detect that. Without the record, the node could start again while they are down.
        """
        data_dir = self._files.data_dir
        if isinstance(rejection, api.ClusterReplacedError):
            report = fence_report(str(rejection), data_dir.path.absolute())
        else:
            report = rollback_report(str(rejection))
        try:
            data_dir.mark_unusable(report, OLDER_COPY_REPORT_NAME)
        except StorageError as error:
            _log.error("the report could not be written: %s", error)

    def _on_lost_directory(self, error: StorageError) -> None:
        """Stop the node, because its data directory is gone and new writes would not survive a restart.

        A node without peers keeps running instead, so that the operator can export its tasks.
        """
        if self._has_peers():
            self.engine.fail(f"the data directory is gone: {error}")
        elif self._disk_free_bytes:  # log only once: later calls see the 0 that is set below
            _log.error("the data directory is gone: save the tasks with raftq export: %s", error)
        self._disk_free_bytes = 0
