"""Track which rate-limited queues and groups wait for their next token, and remember used tokens.

A *token* allows one claim. The used tokens of a queue or group are one timestamp, ``spent_us``: all tokens that were
generated up to that time are used (see ``rates``). A queue with tasks stores it itself. This table stores it for empty
queues, and for the groups of queues with a ``rate_per_group``. The key of a group is "QUEUE GROUP", which cannot be
mistaken for a queue because names contain no spaces.

A queue without a token *waits*, and a group without a token *rests*. ``State`` wakes the queues.
``handlers/group_rates`` wakes the groups, and decides anew whether a group rests when its rate has changed. One log
entry handles only a limited number of queues and groups. Those that are due but left for a later entry are *late*.
Their state does not follow from ``spent_us`` and the log time, so a snapshot has to list them.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.rates import Rate
from raftq_cluster.core.tables.sorted_list import Deadlines

# Wake-up times are rounded up to multiples of this many ms, so that high rates do not cause many log entries that only
# advance the time.
WAKE_MS: Final = 10
KEPT_MAX: Final = 100_000  # empty queues and groups whose used tokens are remembered at most
_STEPS_MAX: Final = 1_000  # due items that one entry takes from each table (about 1 ms of work)


def group_key(queue: str, group: str) -> str:
    """Return the key of a group."""
    return f"{queue} {group}"


def is_group_key(name: str) -> bool:
    """Return whether ``name`` is the key of a group, and not the name of a queue."""
    return " " in name


def wake_ms(rate: Rate, spent_us: int) -> int:
    """Return the time of the next token, rounded up to ``WAKE_MS``, or 0 if no token has been used."""
    return (rate.next_ms(spent_us) + WAKE_MS - 1) // WAKE_MS * WAKE_MS if spent_us else 0


class Late(NamedTuple):
    """A queue or a group that a later log entry still has to process."""

    name: str  # of the queue, or the key of the group
    due_ms: int  # until when it waits or rests; 0 if it does not
    is_rate_changed: bool  # whether it is in ``RateLimits.rate_changed``


class RateLimits:
    """The rate limit state that is not stored in the queues themselves."""

    __slots__ = ("_spent", "rate_changed", "resting", "waiting")

    def __init__(self) -> None:
        # Empty queue or group -> the time at which all its tokens are available again. Its ``spent_us`` is the extra
        # number of ``Deadlines``, which the other two tables do not use.
        self._spent = Deadlines()
        # Queue with ready tasks but no token -> time of its next token. See ``update_waiting``.
        self.waiting = Deadlines()

        # ``handlers/group_rates`` fills and empties these two.
        self.resting = Deadlines()  # group without a token -> time of its next token
        # An ordered set of the groups whose rate has changed, and for which it is not decided yet whether they rest.
        self.rate_changed: dict[str, None] = {}

    def update_waiting(self, queue: Queue, now_ms: int) -> None:
        """Add a queue to ``waiting`` if it has ready tasks but no token, and remove it otherwise.

        Call this after the queue's ready tasks, tokens or settings have changed, or waiting claims miss its next token.
        """
        due_ms = 0
        if queue.rate is not None and queue.ready and not queue.paused:
            due_ms = wake_ms(queue.rate, queue.spent_us)
        if due_ms > now_ms:
            self.waiting.put(queue.name, due_ms)
        else:
            self.waiting.remove(queue.name)

    def late(self, now_ms: int) -> Iterator[Late]:
        """Return the late queues and groups, for a snapshot. The iterator reads copies, so changes do not affect it."""
        if not (self.rate_changed or self.resting.is_due(now_ms) or self.waiting.is_due(now_ms)):
            return iter(())
        return _late_items(
            now_ms, dict(self.rate_changed), dict(self.resting.items()), dict(self.waiting.items())
        )

    def advance(self, now_ms: int) -> Iterator[str]:
        """Let time pass, and yield some waiting queues whose token is available. Iterating removes them."""
        # Forget the ``spent_us`` of those whose tokens have refilled. Above ``KEPT_MAX``, forget others too, which
        # gives them all their tokens early.
        for name in self._spent.take_due(now_ms, _STEPS_MAX, kept_max=KEPT_MAX):
            if name in self.resting:  # it has all its tokens now, so make the end of its rest due
                self.resting.put(name, now_ms)
        return self.waiting.take_due(now_ms, _STEPS_MAX)

    def remember_queue(self, queue: Queue) -> None:
        """Remember the used tokens of a queue that has become empty, so that its rate limit is not reset."""
        self.waiting.remove(queue.name)
        if queue.rate is not None and queue.spent_us:
            self.store_spent(queue.name, queue.spent_us, queue.rate.full_ms(queue.spent_us))

    def store_spent(self, name: str, spent_us: int, full_ms: int) -> None:
        """Store the ``spent_us`` of an empty queue or a group until ``full_ms``, when its tokens have refilled."""
        self._spent.put(name, full_ms, spent_us)

    def spent_us(self, name: str) -> int:
        """Return the stored ``spent_us`` of an empty queue or a group, or 0."""
        return self._spent.number_of(name)

    def groups(self) -> list[str]:
        """Return the keys of the groups that have used tokens."""
        return [key for key, _ in self._spent.items() if is_group_key(key)]

    def prepare_group(self, queue: Queue, group: str) -> None:
        """Prepare a queue for a task of a group: enable groups, and mark the group as resting if it has no token."""
        groups = queue.use_groups()
        if self.resting:  # a shortcut: usually no group rests at all
            groups.set_resting(group, group_key(queue.name, group) in self.resting)

    def resume_queue(self, queue: Queue) -> None:
        """Move the remembered ``spent_us`` into a queue that has just been created."""
        queue.spent_us = self._spent.number_of(queue.name)
        self._spent.remove(queue.name)

    def items(self) -> Iterator[tuple[str, int, int]]:
        """Return a copy of all remembered tokens for a snapshot, as arguments for ``store_spent``."""
        spent = list(self._spent.items())
        return iter([(name, spent_us, full_ms) for name, (full_ms, spent_us) in spent])


def _late_items(
    now_ms: int,
    rate_changed: dict[str, None],
    resting: dict[str, tuple[int, int]],
    waiting: dict[str, tuple[int, int]],
) -> Iterator[Late]:
    """Yield the groups whose rate has changed, and then the other groups and the queues whose token is due."""
    for name in rate_changed:
        due_ms, _ = resting.get(name, (0, 0))
        yield Late(name, due_ms, is_rate_changed=True)
    for deadlines in (resting, waiting):
        for name, (due_ms, _) in deadlines.items():
            if due_ms <= now_ms and name not in rate_changed:
                yield Late(name, due_ms, is_rate_changed=False)
