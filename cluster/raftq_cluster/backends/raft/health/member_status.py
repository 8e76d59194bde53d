"""Exchange status reports between the members, once a second: log position, addresses, formats, clock, disk.

The reports are the source of the members' status that operators see. A member that has sent no report for some seconds
is shown as lost. A report also carries fields for two checks, ``ClockMonitor`` and ``RollbackDetector``.

Each node must be able to report the problems of the whole cluster. So a report also has the member's own view: its
leader, outage and warnings, and the members that it cannot reach. If member A cannot reach B, a member that reaches
both relays B's report inside its own. Relayed reports only inform operators; no decision of the node depends on them.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import ValidationError, convert

from raftq_cluster.backends.api import DigestOf, WarningsOf, WorkersOf
from raftq_cluster.backends.raft.checks.clock_monitor import ClockMonitor
from raftq_cluster.backends.raft.checks.clock_offsets import ClockReport, ClockStates
from raftq_cluster.backends.raft.checks.peer_positions import LogPosition
from raftq_cluster.backends.raft.checks.rollback_detector import RollbackDetector
from raftq_cluster.backends.raft.consensus.configuration import majority_of
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.log_entries import Member
from raftq_cluster.backends.raft.messages import StatusUpdate
from raftq_cluster.backends.status import MemberStatus, WorkerStatus
from raftq_cluster.backends.worker_lists import decode_workers, encode_workers
from raftq_cluster.core.rules import FIRST
from raftq_cluster.version import VERSION

T = TypeVar("T")
Default = TypeVar("Default")

# Each member reports the newest log format that it can read. A format upgrade is refused if any member's last report is
# older than this.
MAX_REPORT_AGE_S: Final = 3.0
LOST_S: Final = 5.0  # a connected member counts as lost after this long without a report
# A disconnected member counts as lost after this long without a report: long enough to ignore a brief reconnect, short
# enough to notice a crash soon.
LOST_DISCONNECTED_S: Final = 2.5
# A node reports an outage only after it has been unable to serve requests for this many calls of ``tick`` (about one a
# second). Shorter outages are normal: they happen at every start and every election.
OUTAGE_TICKS: Final = 3
_MAX_TEXT: Final = 300  # text fields of a report are cut to this many characters


class SyncTimes(NamedTuple):
    """How long a node's disk takes for a sync, in milliseconds."""

    last_ms: int = 0  # the last completed sync
    running_ms: int = 0  # the sync in progress, so far; 0 if there is none


class StorageUse(NamedTuple):
    """A member's memory and disk use, as in ``MemberStatus``. A field is None if its value is unknown."""

    memory_bytes: int | None = None
    value_file_bytes: int | None = None
    # The member's ``max_stored_bytes`` setting.
    max_memory_bytes: int | None = None
    disk_used_bytes: int | None = None
    disk_room_bytes: int | None = None
    # Whether the member has stopped accepting entries because its disk is full.
    is_stuck: bool = False
    lacks_values: bool = False  # it has cleared value files, and not replaced them yet


class PeerStatus(NamedTuple):
    """The last status report of one member."""

    applied: int
    http: str
    text: str
    version: str
    max_format: int  # the highest log format that the member can read
    is_full: bool  # whether the member's disk is full
    disk_stalled: bool
    at_s: float  # when the report arrived, on this node's monotonic clock
    workers: Sequence[WorkerStatus] = ()
    up_ms: int | None = None
    commit_index: int = 0  # this node's commit index when the report arrived
    sync_times: SyncTimes = SyncTimes()
    leader: str = ""
    unreachable: Sequence[str] = ()
    warnings: Sequence[str] = ()
    storage: StorageUse = StorageUse()
    has_lost_commits: bool = False
    outage: str = ""
    tokens_digest: str = ""


_NO_REPORT: Final = PeerStatus(
    applied=0,
    http="",
    text="",
    version="",
    max_format=FIRST,
    is_full=False,
    disk_stalled=False,
    at_s=float("-inf"),
)


class _DiskState(NamedTuple):
    is_full: bool
    is_stalled: bool


class MemberStatuses:
    """The last status reports of all other members. ``me`` is this node's id."""

    def __init__(
        self,
        engine: Engine,
        clocks: ClockMonitor,
        rollback_detector: RollbackDetector,
        me: str,
        monotonic: Callable[[], float],
    ) -> None:
        self._engine = engine
        self._clocks = clocks
        self._rollback_detector = rollback_detector
        self._me = me
        self._monotonic = monotonic
        # The next fields go into this node's status report. ``advertise`` sets the addresses and workers, and
        # ``DiskWatch`` sets the state of the disk.
        self._started_s = monotonic()
        self._http = self._text = ""
        # Until ``advertise`` is called, ``list`` serves as a callback that returns no workers.
        self._workers: WorkersOf = list
        self._warnings: WarningsOf = list
        self._tokens_digest: DigestOf = str
        self.is_full = self.disk_stalled = self.has_lost_commits = False
        self.storage = StorageUse()
        self.sync_times = SyncTimes()
        # Counts the consecutive calls of ``tick`` at which a leader existed, but this node could not serve requests.
        self._outage_ticks = 0
        # What this node knows about the members, by id.
        self._reports: dict[str, PeerStatus] = {}
        # The same reports in their raw form, for forwarding to members that cannot reach a report's sender.
        self._report_fields: dict[str, dict[str, Any]] = {}
        # The reports that peers have forwarded for other members: forwarding peer -> member id -> report.
        self._relayed_by: dict[str, dict[str, PeerStatus]] = {}
        # Since when this node has expected a member's reports: its own start, or when it first saw that member.
        self._expected_since_s = dict.fromkeys(engine.consensus.peers(), self._started_s)
        self._disk_states: dict[str, _DiskState] = {}
        # When each member's disk state last changed. A member is absent until the first change.
        self._disk_changed_s: dict[str, float] = {}
        self.on_report: Callable[[str, PeerStatus], None] = lambda _peer, _report: None
        engine.on(StatusUpdate, self._on_status)

    def advertise(
        self,
        http: str,
        text: str,
        workers: WorkersOf,
        warnings: WarningsOf,
        tokens_digest: DigestOf,
    ) -> None:
        """Publish this node's addresses, the workers that are connected to it, its warnings and its tokens digest."""
        self._http = http
        self._text = text
        self._workers = workers
        self._warnings = warnings
        self._tokens_digest = tokens_digest
        self.tick()

    def tick(self) -> None:
        """Send this node's status report to all other members, and forget the members that have left the cluster."""
        is_left_out = self._engine.outage and self._has_any_leader()
        self._outage_ticks = self._outage_ticks + 1 if is_left_out else 0
        self._engine.consensus.broadcast(self._status_update())
        known = self._reports.keys() | self._disk_states.keys() | self._expected_since_s.keys()
        for id_ in known - {member.id for member in self._engine.members}:
            # Forget a non-member only once it stops sending reports. It may be a new member that this node's lagging
            # log does not list yet.
            if self.is_lost(id_):
                self._forget(id_)

    def _has_any_leader(self) -> bool:
        leaders = [self._reports[id_].leader for id_ in self._reachable_with_report()]
        return any([self._engine.consensus.leader, *leaders])

    def _lasting_outage(self) -> str:
        return self._engine.outage if self._outage_ticks >= OUTAGE_TICKS else ""

    def _forget(self, id_: str) -> None:
        self._clocks.forget(id_)
        for reports in (self._reports, self._report_fields, self._relayed_by):
            reports.pop(id_, None)
        self._expected_since_s.pop(id_, None)
        self._disk_states.pop(id_, None)
        self._disk_changed_s.pop(id_, None)

    def on_peer_connected(self, peer: str) -> None:
        """Discard old clock readings of a newly connected member, and send it a status report at once."""
        self._clocks.forget(peer)
        self._engine.send(peer, self._status_update())

    def _status_update(self) -> StatusUpdate:
        """Return this node's report, which ``_on_status`` reads. Other versions read it too, so never rename a key."""
        return StatusUpdate(
            {
                "applied": self._engine.raft.last_applied,
                "http": self._http,
                "text": self._text,
                "version": VERSION,
                "clock": self._clocks.status_fields(),
                "held": self._rollback_detector.status_fields(),  # the durable end of the log
                # The newest log format that this node can read. The receiver stores it as ``PeerStatus.max_format``.
                "reads": self._engine.max_log_format,
                "full": self.is_full,
                "disk_stalled": self.disk_stalled,
                "lost_commits": self.has_lost_commits,
                "workers": encode_workers(self._workers(), self._engine.applied_format),
                "sync_ms": list(self.sync_times),
                "storage": list(self.storage),
                "up_ms": self._up_ms(),
                "leader": self._engine.consensus.leader,
                "unreachable": self._unreachable(),
                "warnings": self._warnings(),
                "tokens_digest": self._tokens_digest(),
                "outage": self._lasting_outage(),
                "relayed": self._reports_to_relay(),
            }
        )

    def _unreachable(self) -> tuple[str, ...]:
        return tuple(filter(self.is_lost, self._engine.consensus.peers()))

    def _reachable_with_report(self) -> list[str]:
        peers = self._engine.consensus.peers()
        return [id_ for id_ in peers if id_ in self._reports and not self.is_lost(id_)]

    def _reports_to_relay(self) -> dict[str, dict[str, Any]]:
        """Return the reports to pass on: those of members that this node can reach but some peer cannot."""
        reachable = self._reachable_with_report()
        missed = {id_ for peer in reachable for id_ in self._reports[peer].unreachable}
        return {id_: self._report_fields[id_] for id_ in reachable if id_ in missed}

    def _relayed_report(self, id_: str) -> PeerStatus | None:
        """Return the report of member ``id_`` that a peer has passed on to this node; None if no peer has."""
        relays = (self._relayed_by[peer] for peer in self._reachable_with_report())
        return next((reports[id_] for reports in relays if id_ in reports), None)

    def _up_ms(self) -> int:
        return int((self._monotonic() - self._started_s) * 1_000)

    def _on_status(self, peer: str, update: StatusUpdate) -> None:
        fields = update.fields
        self._reports[peer] = self._parse_report(fields)
        self.on_report(peer, self._reports[peer])
        # Keep the report for relaying, but without the reports nested in it, so that none is relayed twice.
        self._report_fields[peer] = {**fields, "relayed": {}}
        relayed = _field(fields, "relayed", dict[str, dict[str, Any]], None) or {}
        self._relayed_by[peer] = {
            id_: self._parse_report(report) for id_, report in relayed.items()
        }
        if position := _field(fields, "held", LogPosition, None):
            self._rollback_detector.on_status(peer, position)
        clock = _field(fields, "clock", ClockReport, None)
        # Reply to the first report at once, because the peer needs its timestamp echoed to compare the two clocks.
        if clock and self._clocks.on_status(peer, clock):
            self._engine.send(peer, self._status_update())

    def _parse_report(self, fields: dict[str, Any]) -> PeerStatus:
        return PeerStatus(
            applied=_field(fields, "applied", int, 0),
            http=_text_of(fields, "http"),
            text=_text_of(fields, "text"),
            version=_text_of(fields, "version"),
            max_format=_field(fields, "reads", int, FIRST),
            is_full=_field(fields, "full", bool, False),
            disk_stalled=_field(fields, "disk_stalled", bool, False),
            has_lost_commits=_field(fields, "lost_commits", bool, False),
            at_s=self._monotonic(),
            workers=decode_workers(_field(fields, "workers", bytes, b"")),
            up_ms=_field(fields, "up_ms", int, None),
            sync_times=_field(fields, "sync_ms", SyncTimes, SyncTimes()),
            storage=_field(fields, "storage", StorageUse, StorageUse()),
            commit_index=self._engine.raft.commit_index,
            outage=_text_of(fields, "outage"),
            leader=_text_of(fields, "leader"),
            unreachable=_field(fields, "unreachable", tuple[str, ...], ()),
            warnings=_field(fields, "warnings", tuple[str, ...], ()),
            tokens_digest=_text_of(fields, "tokens_digest"),
        )

    def has_disk_space(self, peer: str) -> bool:
        """Return whether a member has disk space, according to its last report. Without a report, assume so."""
        report = self._reports.get(peer)
        return report is None or not report.is_full

    def report_of(self, peer: str) -> PeerStatus:
        """Return another member's last report, however old; an empty one if there is none."""
        return self._reports.get(peer, _NO_REPORT)

    def majority_sync_s(self, *, with_running: bool) -> float:
        """Estimate how many seconds a majority of the voters needs to complete a disk sync.

        Each voter's time is the duration of its last sync. If ``with_running`` is True and a voter's unfinished sync
        has already taken longer, that longer time is used.

        Voters without a recent report are left out. If no majority remains, the slowest remaining voter's time is used.
        """
        since_s = self._monotonic() - LOST_DISCONNECTED_S
        known = {
            id_: report.sync_times
            for id_, report in self._reports.items()
            if report.at_s >= since_s
        }
        known[self._me] = self.sync_times
        voters = self._engine.consensus.voters
        times = [known[voter] for voter in voters if voter in known]
        durations_ms = sorted(max(sync) if with_running else sync.last_ms for sync in times)
        return max(durations_ms[: majority_of(len(voters))], default=0) / 1_000

    def max_formats(self) -> dict[str, int]:
        """Return the highest log format that each member can read; 0 if the member has no recent report."""
        since_s = self._monotonic() - MAX_REPORT_AGE_S
        max_formats = {
            id_: report.max_format
            for id_, report in self._reports.items()
            if report.at_s >= since_s
        }
        max_formats[self._me] = self._engine.max_log_format
        return {member.id: max_formats.get(member.id, 0) for member in self._engine.members}

    def members(self) -> tuple[MemberStatus, ...]:
        """Return the status of each member, in the order of the member list. Also record when disk states change."""
        commit = self._engine.raft.commit_index
        clocks = self._clocks.latest
        return tuple(self._status(member, commit, clocks) for member in self._engine.members)

    def _status(self, member: Member, commit: int, clocks: ClockStates) -> MemberStatus:
        """Return a member's status from its last report, or from the current values if it is this node."""
        is_me = member.id == self._me
        report = self._own_report() if is_me else self._reports.get(member.id, _NO_REPORT)
        now_s = self._monotonic()
        contact_age_s = now_s - report.at_s
        role = self._role_of(member)
        relayed = self._relayed_report(member.id) if role == "lost" else None
        report = relayed or report
        disk_ms = self._track_disk(member.id, _DiskState(report.is_full, report.disk_stalled))
        return MemberStatus(
            id=member.id,
            role=role,
            peer=member.peer,
            http=report.http,
            text=report.text,
            applied=report.applied,
            # For a live member, measure the lag against the commit index at the time of its report. The member has
            # probably applied the later entries by now. For a lost member, use the current commit index.
            lag=max(0, (commit if role == "lost" else report.commit_index) - report.applied),
            last_contact_ms=int(contact_age_s * 1_000) if contact_age_s < float("inf") else -1,
            version=report.version,
            clock=clocks.state_of(member.id),
            clock_offset_ms=clocks.offsets_ms.get(member.id),
            workers=report.workers,
            up_ms=None
            if report.up_ms is None
            else report.up_ms + int((now_s - report.at_s) * 1_000),
            is_full=report.is_full,
            disk_stalled=report.disk_stalled,
            disk_ms=disk_ms,
            has_lost_commits=report.has_lost_commits,
            is_voter=member.voter,
            leader=report.leader,
            unreachable=report.unreachable,
            warnings=report.warnings,
            outage=report.outage,
            tokens_digest=report.tokens_digest,
            is_relayed=relayed is not None,
            refusal=self._engine.refusal_by(member.id),
            memory_bytes=report.storage.memory_bytes,
            value_file_bytes=report.storage.value_file_bytes,
            disk_used_bytes=report.storage.disk_used_bytes,
            disk_room_bytes=report.storage.disk_room_bytes,
        )

    def _own_report(self) -> PeerStatus:
        """Return this node's own status report. The service layer adds the workers and warnings later."""
        return PeerStatus(
            applied=self._engine.raft.last_applied,
            http=self._http,
            text=self._text,
            version=VERSION,
            max_format=self._engine.max_log_format,
            is_full=self.is_full,
            disk_stalled=self.disk_stalled,
            at_s=self._monotonic(),
            up_ms=self._up_ms(),
            commit_index=self._engine.raft.commit_index,
            leader=self._engine.consensus.leader,
            unreachable=self._unreachable(),
            storage=self.storage,
            outage=self._lasting_outage(),
            tokens_digest=self._tokens_digest(),
        )

    def is_lost(self, peer: str) -> bool:
        """Return whether another member has sent no report for too long."""
        now_s = self._monotonic()
        # Without this bound, a member would be lost until its first report: after it is added, and after each start.
        expected_since_s = self._expected_since_s.setdefault(peer, now_s)
        heard_s = max(self._reports.get(peer, _NO_REPORT).at_s, expected_since_s)
        limit_s = LOST_S if self._engine.is_connected(peer) else LOST_DISCONNECTED_S
        return now_s - heard_s > limit_s

    def _role_of(self, member: Member) -> str:
        is_me = member.id == self._me
        if not is_me and self.is_lost(member.id):
            return "lost"
        if not member.voter:
            return "learner"
        if is_me:
            return self._engine.raft.role
        return "leader" if member.id == self._engine.consensus.leader else "follower"

    def _track_disk(self, id_: str, disk: _DiskState) -> int | None:
        """Record a member's disk state. Return the milliseconds since it changed; None if this node saw no change.

        A change is noticed within a second, because this method runs whenever ``RaftNode`` reads the members' status
        for its status log, which it does once a second.
        """
        now_s = self._monotonic()
        if disk != self._disk_states.get(id_, disk):
            self._disk_changed_s[id_] = now_s
        self._disk_states[id_] = disk
        changed_s = self._disk_changed_s.get(id_)
        return None if changed_s is None else int((now_s - changed_s) * 1_000)


def _text_of(fields: dict[str, Any], name: str) -> str:
    return _field(fields, name, str, "")[:_MAX_TEXT]


def _field(fields: dict[str, Any], name: str, shape: type[T], default: Default) -> T | Default:
    """Return a field of a report, converted to the type that its sender has used; ``default`` if that fails.

    Read reports only through this function. The codec returns plain data, such as a list for a tuple, so a test with
    ``isinstance`` could silently reject every report.
    """
    try:
        return convert(fields.get(name), shape)
    except ValidationError:
        # Another raftq version may omit this field, or send it with another type.
        return default
