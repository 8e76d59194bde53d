"""Keep nodes with a wrong clock from becoming the leader, and pass the leader's time on to the followers.

``clock_offsets`` compares the nodes' clocks, and calls a clock *off* if it disagrees with the majority. The rules are:

- A node does not campaign if its clock is off, or has not been compared yet.
- A leader whose clock is off transfers leadership to a voter whose clock is ok.
- After ``LEADERLESS_S`` without a leader, a node campaigns whatever its clock shows.

*Log time* is the clock with which the leader stamps log entries. A starting node takes its log time from its own wall
clock, which may be wrong. If the node became the leader with that time, leases and idempotency keys could expire early.
So the node first adopts a peer's log time, provided that this time came from a leader, directly or through other peers.
Such a log time is called *established*.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftq_cluster.backends.raft.checks.clock_offsets import (
    OFF,
    OK,
    SPLIT,
    ClockOffsets,
    ClockReport,
    ClockStates,
    LocalClock,
)
from raftq_cluster.backends.raft.consensus.leader_transfer import MAX_TRANSFEREE_LAG
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.log_clock import LogClock

_log: Final = logging.getLogger(__name__)

# After this long without a leader, a voter may campaign even if its clock is wrong. This is three to six election
# timeouts, so the nodes with good clocks get to try first.
LEADERLESS_S: Final = 3.0
# The default for the largest allowed difference between the nodes' clocks. If a new leader's clock is ahead of the old
# leader's, leases can end early by at most this much.
MAX_SKEW_MS: Final = 500
# The leader logs an error if the time that it stamps on log entries differs from its wall clock by more than this.
MAX_LOG_TIME_OFF_MS: Final = 10_000
# Raft's timeouts grow with the round-trip time, but only up to this limit. A longer round trip indicates congestion,
# which must not postpone a failover.
MAX_ROUND_TRIP_S: Final = 0.4


class ClockMonitor:
    """Watches the clocks for node ``me``.

    Set ``engine`` before you call any method. The constructor cannot take it, because building the engine requires this
    object's ``may_lead``.
    """

    engine: Engine

    def __init__(
        self, me: str, clock: LogClock, monotonic: Callable[[], float], max_skew_ms: int
    ) -> None:
        self._me = me
        self._clock = clock
        self._monotonic = monotonic
        self._max_skew_ms = max_skew_ms
        self._offsets = ClockOffsets(me, max_skew_ms)
        # The clocks' states at the last ``tick``, for status reports.
        self.latest = ClockStates({}, {})
        # Set while log time is far from the wall clock, so that the error is logged only once.
        self._is_log_time_wrong = False
        # True once this node has been the leader, or has adopted a log time that came from a leader.
        self._is_established = False
        # When a leader was last known; initially the node's start.
        self._leader_seen_s = monotonic()

    def verdict(self) -> ClockStates:
        """Return the state of each member's clock now."""
        engine = self.engine
        ids = [member.id for member in engine.members]
        return self._offsets.classify(ids, engine.consensus.voters, self._now())

    def may_lead(self) -> bool:
        """Return whether the state of this node's clock allows it to campaign."""
        self._note_leader()
        state = self.verdict().state_of(self._me)
        is_urgent = self._monotonic() - self._leader_seen_s >= LEADERLESS_S
        if is_urgent and state == OFF:
            _log.warning(
                "no leader for %d s: this node starts an election although its clock is off",
                LEADERLESS_S,
            )
        return state in {OK, SPLIT} or is_urgent

    def is_eligible(self, voter: str) -> bool:
        """Return whether a voter may take over the leadership, that is, its clock is not known to be off."""
        return self.verdict().state_of(voter) != OFF

    def status_fields(self) -> ClockReport:
        """Return the clock fields for this node's status report."""
        self._note_leader()
        return self._offsets.status_fields(self._now(), is_established=self._is_established)

    def on_status(self, peer: str, report: ClockReport) -> bool:
        """Record the clock fields of a peer's status report.

        Returns True if this is the peer's first report. The caller should then reply at once.
        """
        is_first = self._offsets.on_status(peer, report, self._now())
        self._note_leader()
        is_leader = peer == self.engine.consensus.leader
        if is_leader or (not self._is_established and self._offsets.is_established(peer)):
            self._adopt_log_time(peer)
        return is_first

    def forget(self, peer: str) -> None:
        """Discard the clock readings of a member that has reconnected or was removed."""
        self._offsets.forget(peer)

    def _adopt_log_time(self, peer: str) -> None:
        reading = self._offsets.log_us_of(peer, self._now())
        if reading is not None:
            log_us, uncertainty_us = reading
            self._clock.follow(log_us * 1_000, uncertainty_us * 1_000)
            self._is_established = True

    def tick(self) -> None:
        """Adapt Raft's timers, log changes of this node's clock state, and transfer leadership if its clock is off."""
        self._note_leader()
        round_trip_s = self._offsets.quorum_round_trip_s(self.engine.consensus.voters)
        self.engine.raft.set_round_trip(min(round_trip_s, MAX_ROUND_TRIP_S))
        verdict = self.verdict()
        previous_state = self.latest.state_of(self._me)
        self.latest = verdict
        state = verdict.state_of(self._me)
        if state != previous_state:
            self._log_state_change(verdict, previous_state)
        self._check_log_time()
        if state == OFF:
            self.engine.transfer.begin_to_best(
                lambda voter: verdict.state_of(voter) == OK, MAX_TRANSFEREE_LAG
            )

    def _log_state_change(self, verdict: ClockStates, previous_state: str) -> None:
        state = verdict.state_of(self._me)
        if state == OFF:
            _log.error(
                "the clock of this node is off by %d ms from the other voters' (%d ms are allowed): it does"
                " not become the leader while others can; correct its clock",
                verdict.offsets_ms[self._me],
                self._max_skew_ms,
            )
        elif state == SPLIT:
            offsets = ", ".join(f"{id_} {ms:+d} ms" for id_, ms in verdict.offsets_ms.items())
            _log.error(
                "no majority of the voters agrees on the time, so any may be the leader: %s",
                offsets,
            )
        elif previous_state in {OFF, SPLIT}:
            _log.info("the clock of this node is %s again", state)

    def _check_log_time(self) -> None:
        """Log an error if the leader's log time is far from its wall clock, as after a start with a wrong clock.

        The difference persists for a long time, because log time is corrected by at most 1 % of the elapsed time.
        """
        ahead_ms = self._clock.ahead_of_wall_ms()
        is_wrong = self.engine.is_established_leader and abs(ahead_ms) > MAX_LOG_TIME_OFF_MS
        if is_wrong and not self._is_log_time_wrong:
            if ahead_ms > 0:
                direction, effect = "ahead of", "early"
            else:
                # Restarting one node does not help, because that node would adopt the wrong time from its peers again.
                # Only if all nodes stop does the log's time start afresh from a wall clock.
                direction = "behind"
                effect = "late; to fix that, stop all nodes and start them again"
            _log.error(
                "the log's time is %d s %s this node's clock: leases and delays are right, and tasks that are due at a"
                " time arrive that many seconds %s",
                abs(ahead_ms) // 1_000,
                direction,
                effect,
            )
        self._is_log_time_wrong = is_wrong

    def _note_leader(self) -> None:
        """Record whether a leader is known, and whether this node is that leader.

        The monitor has to poll for this, because the engine has no callback for leader changes.
        """
        if self.engine.consensus.leader:
            self._leader_seen_s = self._monotonic()
        if self.engine.consensus.is_leader:
            self._is_established = True

    def _now(self) -> LocalClock:
        monotonic_us = int(self._monotonic() * 1_000_000)
        return LocalClock(
            monotonic_us, self._clock.wall_ns() // 1_000, self._clock.now_ns() // 1_000
        )
