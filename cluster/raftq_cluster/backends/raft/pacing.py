"""Delay some of the engine's work for a moment, to increase its throughput.

RoundTimer    schedules the next round, in case no message or operation starts one earlier
GroupCommit   delays the next log entry, so that more operations share it; notices if commits have stalled
ApplyDelay    delays applying entries on a follower, so that it acknowledges newer entries first; tells a
              leader when it is too far behind with applying
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from raftq_cluster.backends.raft.consensus.pysyncobj_core import RaftCore
from raftq_cluster.backends.raft.proposals.proposals import ProposalQueue

# The resolution of the round timer, and the usual minimum of its delay.
STEP_S: Final = 0.005
# The longest time that a proposal waits for others. The wait is also limited to the time that the last entry took, but
# on a slow disk that is longer than clients need to send their next request.
WAIT_MAX_S: Final = 0.002
# The group commit timer is set this long after the end of the wait, so that its round finds the wait over. If it fires
# too early all the same, as with uvloop (findings/uvloop-timers-ring-early.sh), that round sets it again.
TIMER_SLACK_S: Final = 0.0001
# If waiting has gained no proposals, ``GroupCommit`` appends some entries without waiting: at most this many.
PAUSE_MAX: Final = 63
# An entry that was blocked for longer than this counts as an outage, because lease renewals were held up.
STALL_S: Final = 1.0
# With this many unapplied entries, applying is the bottleneck: a leader stops appending, a follower stops delaying.
ENTRIES_AHEAD_MAX: Final = 16
# The longest time that a follower delays applying while its disk syncs. A waiting worker does not notice this.
APPLY_EVERY_S: Final = 0.01


class RoundTimer:
    """A timer that calls ``callback``, and is cheap enough to be set thousands of times a second.

    The event loop's ``call_at`` and ``cancel`` are expensive. So ``set`` keeps a pending call unless it would be more
    than ``STEP_S`` late. The timer can therefore fire early, and the caller must then set it again.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        self._loop = loop
        self._callback = callback
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0

    def set(self, delay_s: float) -> None:
        """Make sure that the timer fires within ``delay_s`` seconds, plus at most ``STEP_S``."""
        due_s = self._loop.time() + delay_s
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
        self._callback()


class GroupCommit:
    """Delays the next log entry, so that more proposals from ``queue`` share it.

    While an entry is not committed yet, new operations wait for the next entry. That alone would split busy clients
    into two alternating groups: the requests of one group arrive while the entry of the other is in progress. So the
    next entry also waits for the clients that have just been answered, because most of them ask again at once. This
    doubles the size of entries, and an entry costs each node about the same whatever its size.

    The wait lasts at most as long as the last entry took. ``callback`` is called when the wait times out. If few
    clients ask again, a *pause* follows: some entries are appended without waiting.

    For each entry, the leader's engine calls:

        note_blocked     while the previous entry is not committed
        note_answered    when it has applied the previous entry and answered its clients; not during a pause
        is_waiting       in each round, until the result is False
        note_appended    when it appends the entry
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
        # The entries in progress.
        self._blocked_since_s = inf  # since when the queue waits for a commit; inf if it does not
        self._appended_s = 0.0  # when the last entry was appended
        self._unanswered = 0  # proposals that are appended and not answered yet
        # The wait. ``note_answered`` says for whom and how long, and ``is_waiting`` begins and ends it.
        self._answered = 0  # proposals just answered, whose clients may ask again
        self._queued_before = 0  # proposals that were already queued when those were answered
        self._deadline_s = 0.0
        self._queued_at_wait_start = 0  # the queue's length then; 0 if no wait is running
        self._timer: asyncio.TimerHandle | None = None  # fires at the deadline
        # The pause, counted in entries. Useless waits in a row are followed by pauses of 1, 3, 7, ... ``PAUSE_MAX``.
        self._last_pause = 0  # the length of the last pause; 0 after a useful wait
        self._pause_left = 0  # how many more entries skip the wait

    @property
    def answers_first(self) -> bool:
        """Whether to answer committed entries before appending the next one, so that it can wait for their clients."""
        return not self._pause_left

    def note_blocked(self) -> None:
        """Record that the queued proposals are waiting for the previous entry to commit."""
        self._blocked_since_s = min(self._blocked_since_s, self._monotonic())

    def note_appended(self, proposals: int) -> bool:
        """Record an appended entry with this many proposals. Return whether it was blocked longer than ``STALL_S``."""
        self._appended_s = self._monotonic()
        is_after_stall = self._appended_s - self._blocked_since_s > STALL_S
        self._blocked_since_s = inf
        if self._pause_left:  # during a pause, ``note_answered`` is not called to reset the count
            self._pause_left -= 1
            self._unanswered = 0
        self._unanswered += proposals
        return is_after_stall

    def note_answered(self) -> None:
        """Prepare the wait for the clients that were just answered. All earlier proposals must be queued by now."""
        self._answered, self._unanswered = self._unanswered, 0
        self._queued_before = len(self._queue)
        now_s = self._monotonic()
        self._deadline_s = now_s + min(now_s - self._appended_s, WAIT_MAX_S)

    def is_waiting(self) -> bool:
        """Return whether the queued proposals should wait for more. The queue must not be empty.

        The wait goes on until most of the expected proposals are queued, they fill an entry, or the deadline passes.
        While it goes on, this method keeps the timer set. When it ends, this method decides whether a pause follows.
        """
        queued = len(self._queue)
        expected = self._answered + self._queued_before
        # Seven eighths are enough, because a few clients are slow or do not ask again.
        is_complete = queued >= expected - expected // 8 or self._queue.is_entry_full()
        left_s = 0.0 if is_complete else self._deadline_s - self._monotonic()
        if left_s > 0:
            if not self._queued_at_wait_start:  # the wait begins
                self._queued_at_wait_start = queued
            if self._timer is None:
                self._timer = self._loop.call_later(left_s + TIMER_SLACK_S, self._on_timer)
            return True
        if self._queued_at_wait_start:  # a wait ends
            # It was useless if it gained nothing, or if fewer than half of the answered clients asked again, for
            # example because their claims now wait for tasks.
            has_grown = queued > self._queued_at_wait_start
            asked_again = queued - self._queued_before
            was_useless = not has_grown or 2 * asked_again < self._answered
            self._queued_at_wait_start = 0
            self._last_pause = min(2 * self._last_pause + 1, PAUSE_MAX) if was_useless else 0
            self._pause_left = self._last_pause
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._answered = self._queued_before = 0
        return False

    def _on_timer(self) -> None:
        self._timer = None
        self._callback()


class ApplyDelay:
    """Lets a follower acknowledge newer entries before it applies older ones.

    The leader waits for the acknowledgement, and applying takes longer than the sync of a fast disk. So a follower
    without pending requests of its own applies only after the sync. The delay is limited, because workers may be
    waiting for tasks at this node.
    """

    def __init__(
        self,
        core: RaftCore,
        has_waiters: Callable[[], bool],
        monotonic: Callable[[], float],
    ) -> None:
        self._core = core
        self._has_waiters = has_waiters  # whether clients of this node wait for something
        self._monotonic = monotonic
        self._applied_s = 0.0

    def is_behind(self, index: int) -> bool:
        """Return whether too many entries up to ``index`` are not applied yet. A leader then stops appending."""
        return index - self._core.last_applied >= ENTRIES_AHEAD_MAX

    def is_waiting(self, *, is_syncing: bool) -> bool:
        """Return whether to delay applying. If the result is False, the caller must apply entries now."""
        core = self._core
        if core.is_leader:
            return False
        now_s = self._monotonic()
        if (
            is_syncing
            and not self.is_behind(core.commit_index)
            and now_s - self._applied_s < APPLY_EVERY_S
            and not self._has_waiters()
        ):
            return True
        self._applied_s = now_s
        return False
