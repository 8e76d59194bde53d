"""Open everything that a running node needs, starting with the disk, and close it in reverse order.

``RaftNode`` builds the engine and the parts around it: checks, membership and snapshots. It passes events between
them, and calls their ``tick`` methods once a second. ``files`` opens the data directory for it, and ``peers``,
``capacity`` and ``unusable_directory`` connect the parts for one job each.
"""

import asyncio
import logging
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftq_cluster.backends.api import Sink
from raftq_cluster.backends.lasting_failure import LastingFailure, warnings_of
from raftq_cluster.backends.late_claims import without_late_claims
from raftq_cluster.backends.raft.checks.clock_monitor import ClockMonitor
from raftq_cluster.backends.raft.checks.digest_check import DigestCheck
from raftq_cluster.backends.raft.checks.hash_check import HashCheck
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
from raftq_cluster.backends.raft.health.member_status import MemberStatuses
from raftq_cluster.backends.raft.health.status_log import StatusLog
from raftq_cluster.backends.raft.membership.peer_handler import PeerHandler
from raftq_cluster.backends.raft.messages import Message, SnapshotAck, SnapshotChunk
from raftq_cluster.backends.raft.node.capacity import Capacity, DiskUsers
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.node.files import NodeFiles, open_files
from raftq_cluster.backends.raft.node.peers import Peers
from raftq_cluster.backends.raft.node.unusable_directory import UnusableDirectory
from raftq_cluster.backends.raft.proposals.proposals import pack_proposals
from raftq_cluster.backends.raft.snapshots.compaction import Compactor, max_lagging_entries
from raftq_cluster.backends.raft.snapshots.outgoing import Sources
from raftq_cluster.backends.raft.snapshots.purge import Purger
from raftq_cluster.backends.raft.snapshots.receiver import SnapshotReceiver
from raftq_cluster.backends.raft.snapshots.sender import SnapshotSender
from raftq_cluster.backends.raft.storage.errors import CorruptError, StorageError
from raftq_cluster.backends.raft.storage.log_reader import LogReader
from raftq_cluster.backends.raft.storage.store import DurableLog
from raftq_cluster.backends.raft.values.reader import ValueReader
from raftq_cluster.backends.raft.values.repair import fetch_values, serve_values
from raftq_cluster.backends.raft.values.spiller import Spiller
from raftq_cluster.backends.readiness import Readiness
from raftq_cluster.backends.sinks import discard_outcomes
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

        # The disk counts as full when less than this reserve is left for new tasks.
        self._min_disk_left_bytes = reserve_bytes(
            env.compaction_limits.min_disk_free_bytes, env.segment_bytes
        )

        self._set_up_engine(files, env)
        self._unusable_directory = UnusableDirectory(files, self.engine, env.network)
        self._set_up_values(files, env)
        self._set_up_checks(files, env)
        self.peers = Peers(self.identity, self.engine, self.rpc, self.statuses, env)
        self._set_up_snapshots(files, env)
        users = DiskUsers(
            self._compactor, self._receiver, self._spiller, self._disk_space, self.disk_watch
        )
        self.capacity = Capacity(
            files, self.engine, self.statuses, users, self._min_disk_left_bytes, env
        )
        self._receiver.on_installed = self.capacity.report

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
        on_diverged = self._unusable_directory.on_diverged
        self.hash_check = HashCheck(me, engine, applier, env.monotonic, on_diverged)
        self.digests = DigestCheck(me, engine, applier, self.values, env.monotonic, on_diverged)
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
        self.peers.admit_through(peer_handler)
        peer_handler.on_peer_connected = self.statuses.on_peer_connected
        peer_handler.check_rollback = self._rollback_detector.check_rollback
        peer_handler.mark_unusable = self._unusable_directory.on_out_of_date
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
        self.capacity.measure()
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
        self.peers.close()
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
                *[part.failure for part in (*parts, self._rollback_detector, self.peers.changes)],
                self.peers.changes.join_failure,
                self._tick_failure,
            )
            + self._election_rate.warnings()
            + self._leftovers.warnings()
            + ((LACKS_VALUES,) if self.lacks_values else ())
        )

    @property
    def lacks_values(self) -> bool:
        return self._files.lacks_values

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
            self.capacity.report()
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
        self.peers.connect()

    def lost_commits(self, evidence: str) -> None:
        """Stop this node, because it has committed entries that the leader lacks. Blocks."""
        self.statuses.has_lost_commits = True
        self._unusable_directory.on_lost_commits(evidence)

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

    def _has_peers(self) -> bool:
        return len(self.engine.members) > 1

    def _is_eligible(self, voter: str) -> bool:
        """Return whether a voter is fit to lead. A voter with a skewed clock or a full disk is not."""
        return self._clocks.is_eligible(voter) and self.statuses.has_disk_space(voter)

    def _may_append(self, size_bytes: int) -> bool:
        # A node that lacks the values of earlier entries must not count towards a majority (``values/DESIGN.md``).
        return not self.lacks_values and self._disk_space.may_append(size_bytes)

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
        self.capacity.measure()
        self._mark_idle_log()
        self._leftovers.tick()
        self._receiver.tick()
        self.purger.tick(self.capacity.disk_left_bytes - self._min_disk_left_bytes)
        self.value_reader.tick()
        self.peers.tick()
        self.disk_watch.tick(
            lacks_snapshot=self._receiver.is_disk_full, is_started=self._is_started
        )
        self.capacity.check_other_members()
        self.statuses.tick()
        self._clocks.tick()
        self.hash_check.tick()
        self._rollback_detector.tick()
        self.digests.tick()
        engine = self.engine
        self._election_rate.tick(engine.raft.term, has_leader=bool(engine.consensus.leader))
        self._status_log.tick(
            engine.consensus.leader,
            engine.raft.term,
            self.statuses.members(),
            self.capacity.disk_left_bytes,
            self._min_disk_left_bytes,
        )

    def _mark_idle_log(self) -> None:
        """If the log was idle since the last ``_tick``, add a record of how far it is synced and committed.

        Without that record, recovery could mistake damage in the last entries for an interrupted write.
        """
        store = self._files.store
        store.note_committed(self.engine.raft.commit_index)
        if store.last_number == self._last_write_number:
            store.wal.mark()
        self._last_write_number = store.last_number
