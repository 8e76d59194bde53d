"""The Raft wrapper: PySyncObj's elections and timers behind raftq's own interface.

The wrapper knows nothing about tasks, files or the event loop. Its owner, ``consensus.Consensus``, implements
``wrapper_api.WrapperCallbacks``. ``pysyncobj_overrides`` says which parts of the library are used.

The library reads its clock from a module global, and tests run several nodes in one process. So each method that runs
the library's code calls ``install_clock`` first.
"""

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final

from raftq_cluster.backends.raft.consensus.pysyncobj_overrides import (
    FIELDS,
    METHODS,
    ROLES,
    Node,
    PatchedSyncObj,
    install_clock,
)
from raftq_cluster.backends.raft.consensus.wrapper_api import (
    FOLLOWER,
    LEADER,
    Log,
    Timing,
    WrapperCallbacks,
)
from raftq_cluster.backends.raft.messages import LogRow

# Accessors for PySyncObj's private fields and methods. Each takes the ``SyncObj`` as its first argument.
_last_response_time: Final[Callable[[Any], dict[Node, float]]] = attrgetter(
    FIELDS["last_response_time"]
)
_next_append_time: Final[Callable[[Any], float]] = attrgetter(FIELDS["next_append_time"])
_election_deadline: Final[Callable[[Any], float]] = attrgetter(FIELDS["election_deadline"])
_is_transferee: Final[Callable[[Any], bool]] = attrgetter(FIELDS["transfer_in_progress"])
_on_message: Final = getattr(PatchedSyncObj, METHODS["receive"])
_set_term: Final = getattr(PatchedSyncObj, METHODS["set_term"])
_set_state: Final = getattr(PatchedSyncObj, METHODS["set_state"])


class RaftWrapper:
    """One node's Raft wrapper. Single-threaded; timers fire only in ``tick``.

    ``monotonic`` returns seconds, ``random`` a float in [0, 1). The wrapper uses no other clock or randomness. If the
    node starts from a snapshot, call ``restore_to`` before the first ``tick``.
    """

    def __init__(
        self,
        node_id: str,
        log: Log,
        callbacks: WrapperCallbacks,
        *,
        timing: Timing,
        monotonic: Callable[[], float],
        random: Callable[[], float],
    ) -> None:
        self._log = log
        self._monotonic = monotonic
        self._random = random
        self._timing = timing
        self.round_trip_s = 0.0
        self.min_election_s = timing.min_election_s
        self._election_spread_s = timing.max_election_s - timing.min_election_s
        self._nodes: dict[str, Node] = {}  # the current members except this node
        self.commit_index = 0
        """The highest index that is known to be committed and is on this node's disk, in the log or in a snapshot."""
        self.last_applied = 0
        """The index of the last applied entry. ``Engine`` advances it; the wrapper only stores it."""
        # These cache PySyncObj's fields for speed, because the engine reads them dozens of times a round.
        self.role: str = FOLLOWER
        self.is_leader = False
        self.term = 0
        self.leader = ""  # the leader of this term; "" if none is known
        self.noop_index = 0  # the index of the no-op that began this node's latest leadership
        install_clock(self._monotonic)
        self._syncobj = PatchedSyncObj(node_id, callbacks, log, timing, self._election_timeout_s)
        self._syncobj.observe(self._copy_fields)

    def _copy_fields(self, state: int, term: int, leader: Any, noop_index: int | None) -> None:
        if term != self.term:
            # A transfer ends with its term. If a vote request raises the term, the library keeps this flag, and
            # heartbeats then no longer restart the election timer.
            setattr(self._syncobj, FIELDS["transfer_in_progress"], False)
        self.role = ROLES[state]
        self.is_leader = ROLES[state] == LEADER
        self.term = term
        self.noop_index = noop_index or 0
        self.leader = "" if leader is None else leader.id

    def tick(self) -> None:
        """Run the library's timers: start an election, request a heartbeat, or step down without a majority."""
        install_clock(self._monotonic)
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
        self, leader: str, term: int, prev_index: int, rows: Sequence[LogRow]
    ) -> None:
        """Append ``rows`` after the entry ``prev_index``. Without rows, as in a heartbeat, the log does not change.

        All existing entries after ``prev_index`` are replaced. So the caller must first drop the leading rows that the
        log already has.
        """
        # Fast path: if the leader is already known, PySyncObj would only restart the election timer, so do that
        # directly, which is ten times faster. The exception is a leadership transfer to this node: the timer must then
        # stay expired, so that the election begins at once.
        if term == self.term and leader == self.leader and not _is_transferee(self._syncobj):
            self.set_election_timer()
        else:
            # Tell PySyncObj only the term and the leader. Pass 0 as the commit index, because raftq tracks its own.
            self._receive(leader, {"type": "append_entries", "term": term, "commit_index": 0})
        if rows and prev_index < self._log.memory.last_index:
            self._log.truncate_from(prev_index + 1)
        for row_term, command in rows:
            self._log.append(row_term, command)

    def heard_from(self, peer: str) -> None:
        """Record that a member has replied in this term. A leader steps down if a majority stops replying."""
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
        """Campaign at once, because the leader is transferring leadership to this node."""
        self._receive(leader, {"type": "timeout_now", "term": term})

    def _receive(self, peer: str, message: dict[str, Any]) -> None:
        install_clock(self._monotonic)
        _on_message(self._syncobj, self._nodes.get(peer) or Node(peer), message)

    # --- elections ----------------------------------------------------------------------------

    def step_down(self, term: int) -> None:
        """Become a follower without a leader, and adopt ``term`` if it is later than the current term."""
        install_clock(self._monotonic)
        if term > self.term:
            _set_term(self._syncobj, term, None)
        _set_state(self._syncobj, ROLES.index(FOLLOWER))
        self.forget_leader()

    def forget_leader(self) -> None:
        """Forget the current leader."""
        setattr(self._syncobj, FIELDS["leader"], None)

    def set_election_timer(self, delay_s: float | None = None) -> None:
        """Restart the election timer with ``delay_s``. If that is None, use a new random timeout."""
        delay_s = self._election_timeout_s() if delay_s is None else delay_s
        setattr(self._syncobj, FIELDS["election_deadline"], self._monotonic() + delay_s)

    def finish_election(self) -> None:
        """Become the leader if this node has won an election and was waiting for its vote to reach the disk."""
        install_clock(self._monotonic)
        self._syncobj.finish_election()

    def elect_now(self) -> None:
        """Expire the election timer, so that the next tick can start an election."""
        setattr(self._syncobj, FIELDS["election_deadline"], 0)

    # --- the log ------------------------------------------------------------------------------

    def append(self, command: bytes) -> int:
        """Append a command to the leader's log and return its index. Errors of the log propagate."""
        assert self.role == LEADER
        return self._log.append(self.term, command)

    def raise_commit(self, index: int) -> None:
        """Raise the commit index to ``index``, but not beyond the durable index.

        The caller must have verified that the log matches the leader's up to ``index``.
        """
        if index > self.commit_index and (durable := self._log.durable_index) > self.commit_index:
            self.commit_index = min(index, durable)

    def restore_to(self, index: int) -> None:
        """Set the applied index and the commit index to ``index``, the last entry of a loaded snapshot."""
        self.last_applied = index
        # Unlike ``raise_commit``, ignore the log's durable index, because the snapshot itself is on disk.
        self.commit_index = index

    # --- timers and state ---------------------------------------------------------------------

    def set_round_trip(self, round_trip_s: float) -> None:
        """Extend the timeouts by two round trips, which is about what TCP needs to replace a lost segment."""
        self.round_trip_s = round_trip_s
        self.min_election_s = self._timing.min_election_s + 2 * round_trip_s
        self._syncobj.conf.leaderFallbackTimeout = self._timing.step_down_s + 2 * round_trip_s

    def due_in_s(self) -> float:
        """Return the seconds until the next heartbeat on a leader, or until the election timeout on other nodes."""
        due_of = _next_append_time if self.is_leader else _election_deadline
        return due_of(self._syncobj) - self._monotonic()

    def _election_timeout_s(self) -> float:
        return self.min_election_s + self._election_spread_s * self._random()
