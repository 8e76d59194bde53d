"""Subclass PySyncObj, so that it runs only Raft's elections and timers. The only module that imports pysyncobj.

raftq uses the library's election trigger, vote rules and step-down timer. It replaces the log, the commit index,
sending, applying, proposing and compaction by overriding the private methods in ``OVERRIDES``. ``library_check`` makes
sure that the installed library is the one for which these overrides were written.

The module ``wrapper`` uses this subclass. When the library needs something done, such as sending a vote, the
subclass calls the ``WrapperCallbacks``, which ``consensus.Consensus`` implements.
"""

import hashlib
from collections.abc import Callable
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any, Final, TypeAlias

from pysyncobj import config, journal, node, poller, syncobj, transport
from pysyncobj.config import SyncObjConf
from pysyncobj.syncobj import SyncObj
from pysyncobj.transport import Transport

from raftq_cluster.backends.raft.consensus.library_check import LibraryFingerprint
from raftq_cluster.backends.raft.consensus.wrapper_api import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    Log,
    Timing,
    WrapperCallbacks,
)
from raftq_cluster.backends.raft.storage.errors import StorageFullError

Node: TypeAlias = node.Node
# Indexed by the number that PySyncObj uses for each Raft state.
ROLES: Final = (FOLLOWER, CANDIDATE, LEADER)

# The next three dicts list all private attributes of PySyncObj that raftq uses. Each maps our name to the library's.
# raftq replaces the methods in ``OVERRIDES``, calls those in ``METHODS``, and reads or sets the fields in ``FIELDS``.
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
# The globals of the module ``pysyncobj.syncobj`` that raftq replaces.
GLOBALS: Final = ("createJournal", "createPoller", "monotonicTime")

_OBSERVED: Final = tuple(FIELDS[name] for name in ("state", "term", "leader", "noop_index"))
_Entry: TypeAlias = tuple[bytes, int, int]  # (command, index, term): the library's form
_NOOP: Final = b"\x01"  # the entry that the library appends when this node becomes the leader


class PatchedSyncObj(SyncObj):  # type: ignore[misc] # the library has no types
    """The library's node class with raftq's overrides. The loop below the class installs them under private names."""

    _observer: Callable[..., None] | None = None

    def __init__(
        self,
        node_id: str,
        callbacks: WrapperCallbacks,
        log: Log,
        timing: Timing,
        election_timeout_s: Callable[[], float],
    ) -> None:
        self._callbacks = callbacks
        self._log = log
        self._election_timeout_s = election_timeout_s
        # The term of an election that this node won before its own vote reached the disk; otherwise 0.
        self._elected_term = 0
        to_callbacks = _CallbackTransport(callbacks)
        with _PatchedGlobals(_JournalAdapter(log)):
            super().__init__(Node(node_id), [], _conf(timing), transport=to_callbacks)
        setattr(self, FIELDS["serializer"], _ForbiddenSerializer())
        setattr(self, FIELDS["need_load_dump"], False)

    def observe(self, observer: Callable[..., None]) -> None:
        """Call ``observer`` with the values of the fields ``_OBSERVED``, now and whenever one is assigned."""
        self._observer = observer
        observer(*[getattr(self, name) for name in _OBSERVED])

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name in _OBSERVED and self._observer is not None:
            self.observe(self._observer)

    @property
    def commit_index(self) -> int:
        """Report the whole log as committed, which disables PySyncObj's own commit logic.

        ``Consensus`` calculates the real commit index.
        """
        return self._log.memory.last_index

    @commit_index.setter
    def commit_index(self, index: int) -> None:
        """Ignore the commit index that the library assigns."""

    def send_append_entries(self) -> None:
        """Request a heartbeat and schedule the next one. Entries are sent by ``replication`` instead."""
        due = syncobj.monotonicTime() + self.conf.appendEntriesPeriod
        setattr(self, FIELDS["next_append_time"], due)
        self._callbacks.heartbeat()

    def may_elect(self) -> bool:
        """Return whether an election may start. Overrides PySyncObj's check for a connected peer."""
        return not self._awaits_durable_vote() and self._callbacks.may_elect()

    def on_become_leader(self) -> None:
        """Become the leader after an election. If the vote is not on disk yet, leave that to ``finish_election``."""
        if not self._log.vote_is_durable:
            # Wait for the sync. If a power cut lost the vote, this node could lead the same term twice.
            self._elected_term = getattr(self, FIELDS["term"])
            return
        self._elected_term = 0
        try:
            # A new leader appends a no-op entry, so reserve disk space for that entry first. Otherwise PySyncObj would
            # notice a full disk only after it has made this node the leader.
            self._log.reserve(len(_NOOP), entries=1)
        except StorageFullError:
            if not getattr(self, FIELDS["voters"]):
                # Fail, because this node is the only voter, so no other node can lead in its place.
                raise
            return  # stay a candidate until the election times out
        _begin_leadership(self)

    def finish_election(self) -> None:
        """Become the leader if this node has won an election but had to wait for its vote to be synced."""
        if self._awaits_durable_vote():
            self.on_become_leader()

    def _awaits_durable_vote(self) -> bool:
        term = getattr(self, FIELDS["term"])
        state = getattr(self, FIELDS["state"])
        return bool(self._elected_term == term and ROLES[state] == CANDIDATE)

    def apply_log_entries(self) -> bool:
        """Apply nothing, because the engine applies entries itself, after it has sent its messages."""
        return False

    def take_proposals(self) -> None:
        """Propose nothing, because the engine appends entries itself."""

    def try_log_compaction(self) -> None:
        """Compact nothing, because raftq's ``Compactor`` takes the snapshots."""

    def generate_timeout(self) -> float:
        return self._election_timeout_s()


# PySyncObj's own implementation of ``on_become_leader``, which our override calls.
_begin_leadership: Final = getattr(SyncObj, OVERRIDES["on_become_leader"])
for _our_name, _library_name in OVERRIDES.items():
    setattr(PatchedSyncObj, _library_name, getattr(PatchedSyncObj, _our_name))
# Install our property under PySyncObj's private name for the commit index. A property takes precedence over an instance
# attribute, so the library's assignments go to our setter, which ignores them.
setattr(PatchedSyncObj, FIELDS["commit_index"], PatchedSyncObj.commit_index)


class _JournalAdapter(journal.Journal):  # type: ignore[misc] # the library has no types
    """Adapts raftq's log to PySyncObj's journal interface. Item 0 stands for the last compacted entry."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._memory = log.memory

    def __len__(self) -> int:
        return self._memory.last_index - self._memory.base_index + 1

    def __getitem__(self, item: int) -> _Entry:
        """Return the last compacted entry (``item`` 0) or the newest entry (``item`` -1).

        The command is left empty, because PySyncObj never reads it.
        """
        log = self._memory
        assert item in {0, -1}, item
        return (
            (b"", log.last_index, log.last_term) if item else (b"", log.base_index, log.base_term)
        )

    def add(self, command: bytes, index: int, term: int) -> None:
        assert index == self._memory.last_index + 1
        self._log.append(term, command)

    def getRaftCommitIndex(self) -> int:  # noqa: N802 - the library's name
        # The value does not matter, because the setter of ``PatchedSyncObj.commit_index`` ignores it.
        return self._memory.base_index

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 - the library's name
        """Do not store the commit index.

        Raft does not need it on disk, and after a power cut it could point beyond the end of the log.
        """

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802 - the library's
        self._log.set_vote(term, voted_for)

    def getCurrentTerm(self) -> int:  # noqa: N802 - the library's name
        return self._log.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802 - the library's name
        return self._log.voted_for


class _CallbackTransport(Transport):  # type: ignore[misc] # the library has no types
    """Passes the library's outgoing messages to the callbacks.

    It replaces the library's TCP transport, which unpickles whatever it receives.
    """

    def __init__(self, callbacks: WrapperCallbacks) -> None:
        super().__init__(None, None, [])
        self._callbacks = callbacks

    def send(self, peer: Node, message: dict[str, Any]) -> bool:
        kind = message["type"]
        if kind == "request_vote":
            self._callbacks.ask_vote(peer.id, message["term"])
        elif kind == "response_vote":
            self._callbacks.grant_vote(peer.id, message["term"])
        else:
            raise AssertionError(f"the library wants to send {kind}")
        return True


class _IdlePoller:
    """Replaces the library's epoll, because the event loop does all polling."""

    def poll(self, seconds: float) -> None:
        """Return at once."""


class _ForbiddenSerializer:
    """Replaces PySyncObj's snapshot serializer, which must never run, so any use raises an error.

    Decision 1 in ``cluster/decisions`` lists that serializer's faults as D5, D7 and S7.
    """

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


def install_clock(monotonic: Callable[[], float]) -> None:
    """Set the library's clock. Call this before each call into the library.

    The clock is a module global, and tests run several nodes with different clocks in one process.
    """
    syncobj.monotonicTime = monotonic


def _conf(timing: Timing) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        dynamicMembershipChange=False,
        commandsWaitLeader=False,
        raftMinTimeout=timing.min_election_s,
        raftMaxTimeout=timing.max_election_s,
        appendEntriesPeriod=timing.heartbeat_s,
        leaderFallbackTimeout=timing.step_down_s,
    )


@cache
def installed_library() -> LibraryFingerprint:
    """Return the fingerprint of the installed PySyncObj."""
    used = (syncobj, journal, transport, node, config, poller)
    return LibraryFingerprint(
        version=metadata.version("pysyncobj"),
        digests={module.__name__: _digest(module.__file__) for module in used},
    )


def _digest(path: str | None) -> str:
    try:
        return hashlib.sha256(Path(path or "").read_bytes()).hexdigest()
    except OSError:
        return "unreadable"
