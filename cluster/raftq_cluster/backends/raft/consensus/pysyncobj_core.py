"""The Raft core of PySyncObj behind raftq's own interface. The only module that imports pysyncobj.

raftq uses the library's election trigger, vote rules and step-down timer. It replaces the log, the commit index,
sending, applying, proposing and compaction by overriding the private methods in ``OVERRIDES``. ``library_check`` makes
sure that the installed library is the one for which these overrides were written.

The core knows nothing about tasks, files or the event loop. Its *owner*, ``member.Consensus``, implements
``core_api.CoreCallbacks``.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from importlib import metadata
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, TypeAlias

from pysyncobj import config, journal, node, poller, syncobj, transport
from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.syncobj import SyncObj
from pysyncobj.transport import Transport

from raftq_cluster.backends.raft.consensus.core_api import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    CoreCallbacks,
    Log,
    Timing,
)
from raftq_cluster.backends.raft.consensus.library_check import LibraryFingerprint
from raftq_cluster.backends.raft.storage.errors import StorageFullError

_ROLES: Final = (FOLLOWER, CANDIDATE, LEADER)  # in the order of the library's numbers
_LEADING: Final = _ROLES.index(LEADER)

# All private names of the library that raftq uses, as our name -> the library's name. raftq replaces OVERRIDES, calls
# METHODS, and reads or sets FIELDS.
OVERRIDES: Final = {
    "send_append_entries": "_SyncObj__sendAppendEntries",
    "may_elect": "_SyncObj__connectedToAnyone",
    "on_become_leader": "_SyncObj__onBecomeLeader",
    "apply_log_entries": "_SyncObj__applyLogEntries",
    "take_proposals": "_checkCommandsToApply",
    "try_log_compaction": "_SyncObj__tryLogCompaction",
    "generate_timeout": "_SyncObj__generateRaftTimeout",
}
METHODS: Final = {
    "receive": "_SyncObj__onMessageReceived",
    "set_term": "_SyncObj__setCurrentTerm",
    "set_state": "_SyncObj__setState",
}
FIELDS: Final = {
    "term": "_SyncObj__raftCurrentTerm",
    "state": "_SyncObj__raftState",
    "leader": "_SyncObj__raftLeader",
    "commit_index": "_SyncObj__raftCommitIndex",
    "election_deadline": "_SyncObj__raftElectionDeadline",
    "next_append_time": "_SyncObj__newAppendEntriesTime",
    "noop_index": "_SyncObj__noopIDx",
    "serializer": "_SyncObj__serializer",
    "need_load_dump": "_SyncObj__needLoadDumpFile",
    "voters": "_SyncObj__otherNodes",
    "learners": "_SyncObj__readonlyNodes",
    "next_index": "_SyncObj__raftNextIndex",
    "match_index": "_SyncObj__raftMatchIndex",
    "last_response_time": "_SyncObj__lastResponseTime",
    "transfer_in_progress": "_SyncObj__transferInProgress",
}
GLOBALS: Final = ("createJournal", "createPoller", "monotonicTime")  # replaced in pysyncobj.syncobj

_Entry: TypeAlias = tuple[bytes, int, int]  # (command, index, term): the library's form
_Row: TypeAlias = tuple[int, bytes]  # (term, command): raftq's form
_NOOP: Final = b"\x01"  # what the library appends when a leadership begins


class RaftCore:
    """One node's Raft core. Single-threaded; time passes only in ``tick``.

    ``monotonic`` returns seconds, ``random`` a float in [0, 1). The core uses no other clock or randomness. The state
    machine must have applied exactly the entries up to the base of the log.
    """

    def __init__(
        self,
        node_id: str,
        log: Log,
        callbacks: CoreCallbacks,
        *,
        timing: Timing,
        monotonic: Callable[[], float],
        random: Callable[[], float],
    ) -> None:
        self._log = log
        self._monotonic = monotonic
        self._nodes: dict[str, Node] = {}  # the current members except this node
        self.commit_index = 0
        """The highest index that is known to be committed and is on this node's disk."""
        self.last_applied = 0
        """Index of the last applied entry."""
        self._install_clock()
        with _PatchedGlobals(_JournalAdapter(log)):
            self._syncobj = _PatchedSyncObj(node_id, callbacks, log, _conf(timing), random)

    def tick(self) -> None:
        """Run the library's timers: start an election, request a heartbeat, or step down without a majority."""
        self._install_clock()
        self._syncobj.doTick(0)

    def set_members(self, voters: Iterable[str], learners: Iterable[str]) -> None:
        """Set the current voters and learners. Neither may include this node."""
        voter_nodes = {Node(id_) for id_ in voters}
        learner_nodes = {Node(id_) for id_ in learners}
        peers = voter_nodes | learner_nodes
        self._nodes = {peer.id: peer for peer in peers}
        # The library has three dicts by peer. Add new peers to each, and delete the peers that have left.
        initial_values = {
            "next_index": self._log.memory.last_index + 1,
            "match_index": 0,
            "last_response_time": self._monotonic(),
        }
        for name, initial_value in initial_values.items():
            table = getattr(self._syncobj, FIELDS[name])
            for peer in peers:
                table.setdefault(peer, initial_value)
            for peer in table.keys() - peers:
                del table[peer]
        setattr(self._syncobj, FIELDS["voters"], voter_nodes)
        setattr(self._syncobj, FIELDS["learners"], learner_nodes)

    # --- messages, which the owner has already checked -----------------------------------------

    def receive_append(
        self, leader: str, term: int, prev: tuple[int, int], rows: Sequence[_Row]
    ) -> None:
        """Append ``rows`` after the entry ``prev``, an ``(index, term)``. A message without rows is a heartbeat.

        The first row must be new or in conflict, because the library truncates the log after ``prev``.
        """
        message: dict[str, Any] = {"type": "append_entries", "term": term, "commit_index": 0}
        if rows:
            message["prevLogIdx"], message["prevLogTerm"] = prev
            first = prev[0] + 1
            message["entries"] = [
                (command, first + offset, row_term)
                for offset, (row_term, command) in enumerate(rows)
            ]
        self._receive(leader, message)

    def heard_from(self, peer: str) -> None:
        """Record that a member has replied in this term, for the leader's step-down timer."""
        _last_response_time(self._syncobj)[self._nodes[peer]] = self._monotonic()

    def receive_vote_request(
        self, candidate: str, term: int, last_index: int, last_term: int
    ) -> None:
        log_end = {"last_log_index": last_index, "last_log_term": last_term}
        self._receive(candidate, {"type": "request_vote", "term": term, **log_end})

    def receive_vote(self, voter: str, term: int) -> None:
        """Count a vote. The caller must filter out repeated votes, because the library would count them again."""
        self._receive(voter, {"type": "response_vote", "term": term})

    def receive_timeout_now(self, leader: str, term: int) -> None:
        """Stand for election at once, because the leader is transferring the leadership to this node."""
        self._receive(leader, {"type": "timeout_now", "term": term})

    def _receive(self, peer: str, message: dict[str, Any]) -> None:
        self._install_clock()
        _receive(self._syncobj, self._nodes.get(peer) or Node(peer), message)

    # --- elections ----------------------------------------------------------------------------

    def step_down(self, term: int) -> None:
        """Become a follower without a leader, and adopt ``term`` if it is later than the current term."""
        self._install_clock()
        if term > self.term:
            _set_term(self._syncobj, term, None)
        _set_state(self._syncobj, _ROLES.index(FOLLOWER))
        self.forget_leader()

    def forget_leader(self) -> None:
        """Forget which node leads."""
        setattr(self._syncobj, FIELDS["leader"], None)

    def postpone_election(self, delay_s: float | None = None) -> None:
        """Restart the election timer, with ``delay_s`` or else with a new random timeout."""
        delay_s = self._syncobj.generate_timeout() if delay_s is None else delay_s
        setattr(self._syncobj, FIELDS["election_deadline"], self._monotonic() + delay_s)

    def append(self, command: bytes) -> int:
        """Append a command to the leader's log and return its index. Errors of the log propagate."""
        assert self.role == LEADER
        return self._log.append(self.term, command)

    def finish_election(self) -> None:
        """Become the leader if this node has won an election and was waiting for its vote to reach the disk."""
        self._install_clock()
        self._syncobj.finish_election()

    def elect_now(self) -> None:
        """Expire the election timer, so that the next tick can start an election."""
        setattr(self._syncobj, FIELDS["election_deadline"], 0)

    def raise_commit(self, index: int) -> None:
        """Raise the commit index to ``index``, but not beyond the durable index.

        The caller must have verified that the log matches the leader's up to ``index``.
        """
        if index > self.commit_index:
            self.commit_index = max(self.commit_index, min(index, self._log.durable_index))

    def restore_to(self, index: int) -> None:
        """Set the applied index and the commit index to ``index``, the last entry of a loaded snapshot."""
        self.last_applied = index
        self.commit_index = index  # may exceed the durable index, because the snapshot is on disk

    def due_in_s(self) -> float:
        """Return the seconds until the next heartbeat on a leader, or until the election timeout on other nodes."""
        due_of = _next_append_time if self.is_leader else _election_deadline
        return due_of(self._syncobj) - self._monotonic()

    def _install_clock(self) -> None:
        # The library's clock is a module global. Set it before each call, because tests run several nodes with
        # different clocks in one process.
        syncobj.monotonicTime = self._monotonic

    @property
    def role(self) -> str:
        """``follower``, ``candidate`` or ``leader``."""
        return _ROLES[_state(self._syncobj)]

    @property
    def is_leader(self) -> bool:
        return _state(self._syncobj) == _LEADING

    @property
    def term(self) -> int:
        return _term(self._syncobj)

    @property
    def leader(self) -> str:
        """The id of the leader of this term; "" if none is known."""
        leader = _leader(self._syncobj)
        return "" if leader is None else leader.id

    @property
    def noop_index(self) -> int:
        """Index of the no-op that began the latest leadership of this node, 0 if there was none."""
        return _noop_index(self._syncobj) or 0


_state: Final[Callable[[Any], int]] = attrgetter(FIELDS["state"])
_term: Final[Callable[[Any], int]] = attrgetter(FIELDS["term"])
_leader: Final[Callable[[Any], Any]] = attrgetter(FIELDS["leader"])
_last_response_time: Final[Callable[[Any], dict[Node, float]]] = attrgetter(
    FIELDS["last_response_time"]
)
_next_append_time: Final[Callable[[Any], float]] = attrgetter(FIELDS["next_append_time"])
_election_deadline: Final[Callable[[Any], float]] = attrgetter(FIELDS["election_deadline"])
_noop_index: Final[Callable[[Any], int | None]] = attrgetter(FIELDS["noop_index"])


class _PatchedSyncObj(SyncObj):  # type: ignore[misc] # the library has no types
    """The library's node class with raftq's overrides. The loop below the class installs them under private names."""

    def __init__(
        self,
        node_id: str,
        callbacks: CoreCallbacks,
        log: Log,
        conf: SyncObjConf,
        random: Callable[[], float],
    ) -> None:
        self._callbacks = callbacks
        self._log = log
        self._random = random
        self._elected_term = 0  # the term of a won election whose vote is not on disk yet
        super().__init__(Node(node_id), [], conf, transport=_CallbackTransport(callbacks))
        setattr(self, FIELDS["serializer"], _ForbiddenSerializer())
        setattr(self, FIELDS["need_load_dump"], False)

    @property
    def commit_index(self) -> int:
        """Report the whole log as committed, so that the library counts no commits. The owner counts them."""
        return self._log.memory.last_index

    @commit_index.setter
    def commit_index(self, index: int) -> None:
        """Ignore the commit index that the library assigns."""

    def send_append_entries(self) -> None:
        due = syncobj.monotonicTime() + self.conf.appendEntriesPeriod
        setattr(self, FIELDS["next_append_time"], due)
        self._callbacks.heartbeat()

    def may_elect(self) -> bool:
        return not self._is_elected() and self._callbacks.may_elect()

    def on_become_leader(self) -> None:
        if not self._log.vote_is_durable:
            # A leader whose vote is lost in a power cut could lead the same term a second time.
            self._elected_term = _term(self)
            return
        self._elected_term = 0
        try:
            self._log.reserve(len(_NOOP), 1)
        except StorageFullError:
            if not getattr(self, FIELDS["voters"]):
                raise  # no other voter could lead
            return  # stay a candidate until the election times out
        _begin_leadership(self)

    def finish_election(self) -> None:
        """Begin the deferred leadership, if this node is still a candidate in that term."""
        if self._is_elected():
            self.on_become_leader()

    def _is_elected(self) -> bool:
        return self._elected_term == _term(self) and _ROLES[_state(self)] == CANDIDATE

    def apply_log_entries(self) -> bool:
        """Apply nothing, because the owner applies entries itself, after it has sent its messages."""
        return False

    def take_proposals(self) -> None:
        """Propose nothing, because the owner appends entries itself."""

    def try_log_compaction(self) -> None:
        """Compact nothing, because the owner takes snapshots itself."""

    def generate_timeout(self) -> float:
        low, high = self.conf.raftMinTimeout, self.conf.raftMaxTimeout
        return float(low + (high - low) * self._random())


_begin_leadership: Final = getattr(SyncObj, OVERRIDES["on_become_leader"])
_receive: Final = getattr(SyncObj, METHODS["receive"])
_set_term: Final = getattr(SyncObj, METHODS["set_term"])
_set_state: Final = getattr(SyncObj, METHODS["set_state"])
for _our_name, _library_name in OVERRIDES.items():
    setattr(_PatchedSyncObj, _library_name, getattr(_PatchedSyncObj, _our_name))
# A data descriptor wins over the instance attribute that the library assigns.
setattr(_PatchedSyncObj, FIELDS["commit_index"], _PatchedSyncObj.commit_index)


class _JournalAdapter(journal.Journal):  # type: ignore[misc] # the library has no types
    """Adapts raftq's log to the library's journal interface. Item 0 is the base of the log."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._memory = log.memory

    def __len__(self) -> int:
        return self._memory.last_index - self._memory.base_index + 1

    def __getitem__(self, item: int | slice) -> _Entry | list[_Entry]:
        # The base and the last item come without their commands, because the library reads only index and term there.
        log = self._memory
        if item == -1:
            return b"", log.last_index, log.last_term
        if item == 0:
            return b"", log.base_index, log.base_term
        assert isinstance(item, slice)
        start, stop, _ = item.indices(len(self))
        base = [(b"", log.base_index, log.base_term)] if start == 0 and stop > 0 else []
        first = log.base_index + max(start, 1)
        rows = log.entries(first, log.base_index + stop)
        return base + [(command, first + i, term) for i, (term, command) in enumerate(rows)]

    def add(self, command: bytes, index: int, term: int) -> None:
        assert index == self._memory.last_index + 1
        self._log.append(term, command)

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 - the library's name
        self._log.truncate_from(self._memory.base_index + position)

    def getRaftCommitIndex(self) -> int:  # noqa: N802 - the library's name
        return self._memory.base_index

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 - the library's name
        """Store nothing: Raft does not need it, and a stored commit index could exceed the log after a power cut."""

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802 - the library's
        self._log.set_vote(term, voted_for)

    def getCurrentTerm(self) -> int:  # noqa: N802 - the library's name
        return self._log.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802 - the library's name
        return self._log.voted_for


class _CallbackTransport(Transport):  # type: ignore[misc] # the library has no types
    """Passes the library's outgoing messages to the owner.

    It replaces the library's TCP transport, which unpickles whatever it receives.
    """

    def __init__(self, callbacks: CoreCallbacks) -> None:
        super().__init__(None, None, [])
        self._callbacks = callbacks

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        kind = message["type"]
        if kind == "request_vote":
            self._callbacks.ask_vote(node.id, message["term"])
        elif kind == "response_vote":
            self._callbacks.grant_vote(node.id, message["term"])
        else:
            # Drop the library's acknowledgement, because the owner sends its own when the entries are on disk. It is
            # never a refusal, because ``log_matching`` has checked the entries.
            assert kind == "next_node_idx", kind
            assert message["success"], "the core refused entries that the filter let pass"
        return True


class _IdlePoller:
    """Replaces the library's epoll, because the event loop does all polling."""

    def poll(self, seconds: float) -> None:
        """Return at once."""


class _ForbiddenSerializer:
    """Replaces the library's snapshot serializer, which loses data. Any use of it is a bug and raises."""

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"the library's serializer was asked for {name}")


class _PatchedGlobals:
    """Temporarily replaces the module globals from which the library's constructor gets its log and poller."""

    def __init__(self, adapter: _JournalAdapter) -> None:
        self._replacements = {
            "createJournal": lambda _file: adapter,
            "createPoller": lambda _kind: _IdlePoller(),
        }
        self._originals = {name: getattr(syncobj, name) for name in self._replacements}

    def __enter__(self) -> None:
        vars(syncobj).update(self._replacements)

    def __exit__(self, *_exception: object) -> None:
        vars(syncobj).update(self._originals)


def _conf(timing: Timing) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        dynamicMembershipChange=False,
        commandsWaitLeader=False,
        raftMinTimeout=timing.election_min_s,
        raftMaxTimeout=timing.election_max_s,
        appendEntriesPeriod=timing.heartbeat_s,
        leaderFallbackTimeout=timing.step_down_s,
    )


def installed_library() -> LibraryFingerprint:
    """Return the fingerprint of the installed PySyncObj."""
    used = (syncobj, journal, transport, node, config, poller)
    return LibraryFingerprint(
        version=metadata.version("pysyncobj"),
        digests={module.__name__: _digest(module.__file__) for module in used},
        names=frozenset(dir(SyncObj)) | frozenset(SyncObj.__init__.__code__.co_names),
        module_names=frozenset(vars(syncobj)),
    )


def _digest(path: str | None) -> str:
    try:
        return hashlib.sha256(Path(path or "").read_bytes()).hexdigest()
    except OSError:
        return "unreadable"
