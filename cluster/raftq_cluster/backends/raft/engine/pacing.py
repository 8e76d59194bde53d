"""Short delays in the engine that raise throughput, such as group commit.

The engine works in rounds: each appends waiting proposals to the log, sends messages, begins a disk sync, and applies
committed entries. This module has one class for each thing that can wait:

- ``RoundTimer`` starts the next round after a delay, unless a message or proposal starts it earlier.
- ``GroupCommit`` delays the leader's next log entry, so that more proposals share the entry.
- ``Pipeline`` delays the leader's next log entry while earlier entries are uncommitted.
- ``ApplyDelay`` lets a follower acknowledge new entries before it applies older entries.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.backends.raft.proposals.proposals import ProposalQueue

STEP_S: Final = 0.005  # the resolution of the round timer
# The longest time that group commit waits for more proposals. Normally it waits at most as long as the previous entry
# took to commit. This cap is for slow disks, where a commit takes far longer than clients need to send a new request.
MAX_WAIT_S: Final = 0.002
# The group commit timer is set this long after the deadline, so that the deadline has passed when it fires. If it still
# fires early, it is set again. That happens with uvloop, which rounds each delay to whole milliseconds.
TIMER_SLACK_S: Final = 0.0001
# When waiting for more proposals does not help, group commit skips the wait for an exponentially growing number of log
# entries. It tries waiting again after at most this many entries.
MAX_BACKOFF_ENTRIES: Final = 63
# With this many unapplied entries, a node gives priority to applying them: a leader stops appending, and a follower no
# longer waits for its disk sync before applying.
MAX_ENTRIES_AHEAD: Final = 16
# The longest time that a follower delays applying while its disk syncs. This is short, because claims that
# wait at the follower learn of new tasks only from applied entries.
APPLY_EVERY_S: Final = 0.01
# While earlier entries are uncommitted, the leader waits ``MAX_WAIT_S`` before the next append, plus this much for each
# uncommitted entry. With a round trip of 80 ms, about 11 entries are then in flight. A full entry does not wait.
SPACING_S: Final = 0.0005
# The log counts as stalled if proposals wait this long behind an uncommitted entry. Workers cannot renew their leases
# during a stall. So the leader then logs a ``NOOP``, which makes the state machine grant leases a grace period
# (``tables/lease_grace``).
STALL_S: Final = 1.0


class RoundTimer:
    """A timer that calls ``callback``, and is cheap enough to be set thousands of times a second.

    The event loop's ``call_at`` and ``cancel`` are expensive. So ``set`` keeps a pending call unless it would be more
    than ``STEP_S`` late. A call that comes early is postponed, but the callback can still be up to ``STEP_S`` early.
    The caller must then set the timer again.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        self._loop = loop
        self._callback = callback
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0  # of the pending call
        self._wanted_s = 0.0  # what the latest ``set`` has asked for

    def set(self, delay_s: float) -> None:
        """Make sure that the timer fires within ``delay_s`` seconds, plus at most ``STEP_S``."""
        self._wanted_s = due_s = self._loop.time() + delay_s
        if self._timer is not None:
            if self._due_s <= due_s + STEP_S:
                return  # the pending call is early enough
            self._timer.cancel()
        self._due_s = due_s
        self._timer = self._loop.call_at(due_s, self._on_timer)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        if (left_s := self._wanted_s - self._loop.time()) > STEP_S:
            self.set(left_s)
        else:
            self._callback()


class GroupCommit:
    """Lets the next log entry wait for clients that just got a response, because most send another request at once.

    Take 100 busy clients. Without the wait, 50 requests arrive while the entry of the other 50 is being committed, and
    the two groups alternate forever. With it, all 100 share an entry, which costs little more than one for 50.

    For each entry, the leader makes these calls:

    1. ``note_responded``, when it has applied the previous entry.
    2. ``keep_waiting``, until that returns False.
    3. ``note_appended``.

    When the wait times out, ``callback`` is called to start the leader's next round.

    If clients send no further requests, waiting only adds latency. So consecutive useless waits cause an exponential
    backoff: the next 0, 2, 6, ... entries skip the wait. The leader does not call ``note_responded`` during this
    backoff.
    """

    def __init__(
        self,
        queue: ProposalQueue,
        monotonic: Callable[[], float],
        callback: Callable[[], None],
    ) -> None:
        self._queue = queue
        self._loop = asyncio.get_running_loop()
        self._monotonic = monotonic
        self._callback = callback
        # When the previous log entry was appended.
        self._appended_s = 0.0
        self._unanswered = 0  # proposals that are appended and have no response yet
        # The number of proposals that have just been answered. Their clients are expected to send new proposals, so the
        # next log entry waits for about this many, or until ``_deadline_s``.
        self._answered = 0
        # The number of proposals that were already queued when those answers were sent.
        self._queued_before = 0
        self._deadline_s = 0.0
        # Whether the next entry is being delayed, and the queue's length when that delay began.
        self._is_waiting = False
        self._queued_at_wait_start = 0
        self._timer: asyncio.TimerHandle | None = None  # fires at the deadline
        # The length of the latest backoff, in log entries. It grows to 1, 3, 7, ... with each useless wait, and a
        # useful wait resets it to 0. The length includes the entry whose wait was useless.
        self._backoff = 0
        self._backoff_left = 0

    @property
    def waits_for_clients(self) -> bool:
        """Whether the next log entry may be delayed to collect more proposals.

        After a delay that was useless, this is False for some entries.
        """
        return not self._backoff_left

    def note_responded(self) -> None:
        """Record that clients have received their responses, and may now send new proposals.

        One new proposal is expected for each response, and the next log entry waits for these proposals. It waits at
        most as long as the previous entry took from append to response, and never longer than ``MAX_WAIT_S``.

        The caller must first queue the proposals that have already arrived. Otherwise they would be counted as new.
        """
        self._answered, self._unanswered = self._unanswered, 0
        self._queued_before = len(self._queue)
        now_s = self._monotonic()
        self._deadline_s = now_s + min(now_s - self._appended_s, MAX_WAIT_S)

    def keep_waiting(self) -> bool:
        """Return whether to delay the next entry for more proposals. The queue must not be empty.

        The wait ends in any of these cases:

        - Most of the expected proposals are queued.
        - The queued proposals fill an entry.
        - The deadline has passed.
        """
        queued = len(self._queue)
        expected = self._answered + self._queued_before
        # Wait for only 7/8 of the expected proposals, because a few clients are slow or send nothing more.
        is_complete = queued >= expected - expected // 8 or self._queue.is_entry_full()
        left_s = 0.0 if is_complete else self._deadline_s - self._monotonic()
        if left_s > 0:
            if not self._is_waiting:
                self._is_waiting = True
                self._queued_at_wait_start = queued
            if self._timer is None:
                self._timer = self._loop.call_later(left_s + TIMER_SLACK_S, self._on_timer)
            return True
        if self._is_waiting:
            self._end_wait(queued)
        self._answered = self._queued_before = 0
        return False

    def _end_wait(self, queued: int) -> None:
        """Stop waiting for more proposals. If the wait was useless, let the next entries skip their wait.

        The wait is for the clients that have just been answered. It was useless if fewer than half of them sent a new
        proposal, or if no proposal arrived during the wait.
        """
        self._is_waiting = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        asked_again = queued - self._queued_before
        was_useless = queued <= self._queued_at_wait_start or 2 * asked_again < self._answered
        self._backoff = min(2 * self._backoff + 1, MAX_BACKOFF_ENTRIES) if was_useless else 0
        self._backoff_left = self._backoff

    def note_appended(self, proposals: int) -> None:
        """Record an appended entry with this many proposals."""
        self._appended_s = self._monotonic()
        if self._backoff_left:
            self._backoff_left -= 1
            # ``note_responded`` normally resets ``_unanswered``, but the leader skips that call during a backoff.
            self._unanswered = 0
        self._unanswered += proposals

    def _on_timer(self) -> None:
        self._timer = None
        self._callback()


class Pipeline:
    """Lets the leader append new entries before earlier entries are committed, and notices when commits stall.

    The leader pauses briefly between such appends. Without the pause, a burst of proposals would reach the limit of
    uncommitted entries, and later proposals would wait for a whole round trip. On a fast network, the previous entry
    usually commits during the pause, so pipelining does not split the proposals into many small entries.
    """

    def __init__(self, monotonic: Callable[[], float], callback: Callable[[], None]) -> None:
        self._monotonic = monotonic
        self._timer = RoundTimer(asyncio.get_running_loop(), callback)
        self._appended_s = -inf
        # When the log last made progress: an entry was committed, or was appended while no other was uncommitted.
        self._advanced_s = -inf
        # The time since which proposals have been waiting for an earlier entry to commit; infinity if none waits. Both
        # queued and already appended proposals count.
        self._blocked_since_s = inf
        self._has_stalled = False

    def keep_waiting(self, in_flight: int, *, is_syncing: bool) -> bool:
        """Return whether to delay the next log entry. ``in_flight`` is the number of uncommitted entries."""
        now_s = self._monotonic()
        self._blocked_since_s = min(self._blocked_since_s, now_s)
        # Delay the entry if a disk sync is running, or if commits have stalled. Workers cannot renew their leases
        # during a stall, and a new entry would expire those leases by advancing the log time.
        if is_syncing or now_s - self._advanced_s > STALL_S / 2:
            return True
        left_s = self._appended_s + MAX_WAIT_S + in_flight * SPACING_S - now_s
        if left_s > 0:
            # Wait at least 1 ms, because uvloop rounds delays to milliseconds, and a delay of 0 would fire at once.
            self._timer.set(max(left_s, 0.001))
        return left_s > 0

    def note_committed(self, *, has_more: bool) -> None:
        """Record that the commit index has advanced, and whether further proposals are queued or in flight."""
        self._advanced_s = now_s = self._monotonic()
        self._has_stalled = self._has_stalled or now_s - self._blocked_since_s > STALL_S
        self._blocked_since_s = now_s if has_more else inf

    def begin_entry(self, in_flight: int) -> bool:
        """Record that an entry is being appended. Return whether proposals were blocked for over ``STALL_S``."""
        self._appended_s = now_s = self._monotonic()
        self._timer.cancel()
        has_stalled = self._has_stalled or now_s - self._blocked_since_s > STALL_S
        if not in_flight:
            self._advanced_s = now_s
        if has_stalled or not in_flight:
            self._has_stalled = False
            self._blocked_since_s = inf
        return has_stalled


class ApplyDelay:
    """Lets a follower acknowledge newer entries before it applies older ones.

    The leader waits for the acknowledgement, and applying takes longer than the sync of a fast disk. So a follower
    applies only after the sync, unless its own clients have proposals or reads in progress (``has_requests``).
    """

    def __init__(
        self,
        raft: RaftWrapper,
        has_requests: Callable[[], bool],
        monotonic: Callable[[], float],
    ) -> None:
        self._raft = raft
        self._has_requests = has_requests
        self._monotonic = monotonic
        self._applied_s = 0.0  # when ``is_waiting`` last let the follower apply

    def is_behind(self, index: int) -> bool:
        """Return whether too many entries up to ``index`` are not applied yet. A leader then stops appending."""
        return index - self._raft.last_applied >= MAX_ENTRIES_AHEAD

    def is_waiting(self, *, is_syncing: bool) -> bool:
        """Return whether to delay applying. If the result is False, the caller must apply entries now."""
        raft = self._raft
        if raft.is_leader:
            return False
        now_s = self._monotonic()
        if (
            is_syncing
            and not self.is_behind(raft.commit_index)
            and now_s - self._applied_s < APPLY_EVERY_S
            and not self._has_requests()
        ):
            return True
        self._applied_s = now_s
        return False
