"""A limit that several queues share.

A limit is a row of settings with ``shared``. Its *members* are the queues with tasks whose setting ``uses`` names it.
Its token buckets, plans, pauses and snoozes are in the usual tables, under its name. So a :class:`Limit` is only an
index, except for the turns. A claim takes time proportional to the members, and never to the tasks or groups.

**Groups** span the members. The run queues of all members read one set, ``Limit.blocked``, of the groups that are
throttled, full or paused.

**Turns.** A worker claims again in the entry that ends its task, so it could keep a slot forever, and starve the other
members. Therefore, whenever a task may start and several members have one, a random member gets the *turn*, and the
others leave that start to it. A fixed rotation could resonate with a group's rate. Only the members whose next task has
the highest priority take part.

The state machine cannot know which members have an idle worker. So a member that claims late or never is *absent* for a
while: it gets no turn, and waits for none.
"""

from collections.abc import Callable, Iterator
from operator import attrgetter
from sys import maxsize
from typing import Any, Final, Generic, Protocol, TypeVar

from raftq_cluster.core.tables.claim_order.budgets import key_of
from raftq_cluster.core.tables.claim_order.groups import GroupedReady
from raftq_cluster.core.tables.claim_order.pauses import PauseTable
from raftq_cluster.core.tables.containers.prng import Prng
from raftq_cluster.core.tables.settings import SettingsRow, SettingsTable

MAX_MEMBERS: Final = 32  # each claim visits all members
TURN_MS: Final = 200
# A member that needs longer than ``PROMPT_MS`` for its turn is absent for ``ABSENCE_FACTOR`` times the excess. So a
# member whose workers are busy or gone holds back the others for about a twentieth of the time.
PROMPT_MS: Final = 20
ABSENCE_FACTOR: Final = 20
# A full table of token buckets evicts those that it would drop first. So keep a limit's own bucket beyond its groups'.
_BUCKET_KEPT_MS: Final = 7 * 86_400_000


class Member(Protocol):
    """What a limit needs of a ``Queue``."""

    name: str
    held_back_at: int
    resumed_at: int

    def leases(self) -> int: ...
    def has_batch(self, now_ms: int) -> bool: ...
    def next_priority(self, now_ms: int) -> int: ...
    def use_groups(self) -> GroupedReady[Any]: ...


class Buckets(Protocol):
    """What a limit needs of ``RateLimits``."""

    def empty_at_us(self, name: str) -> int: ...
    def store_bucket(self, name: str, empty_at_us: int, full_ms: int) -> None: ...
    def is_throttled(self, name: str, group: str) -> bool: ...


Q = TypeVar("Q", bound=Member)


class Limit(Generic[Q]):
    """One shared limit. The object exists only while a member has tasks.

    Args:
        name: the pattern of its settings.
        settings: has its settings and plans.
        buckets: has its token buckets. They are not cached here, because that table drops them.
        pauses: has its snoozes, and the pauses of its groups.
        touched: the ordered set of the limits that ``settle`` must be called for.
    """

    def __init__(
        self,
        name: str,
        settings: SettingsTable,
        buckets: Buckets,
        pauses: PauseTable,
        touched: "dict[Limit[Q], None]",
    ) -> None:
        self.name = name
        self._settings = settings
        self._buckets = buckets
        self._pauses = pauses
        self._touched = touched
        self._debt_key = key_of(name, None)
        self.row = SettingsRow()
        self.members: list[Q] = []  # sorted by name
        self.running = 0  # the leases of all members; a batch counts as one
        # The groups that may start no task. The set is exact only for the groups that have tasks.
        self.blocked: set[str] = set()
        self._stale: dict[str, None] = {}  # the groups whose entry in ``blocked`` may be outdated
        self.turn: Q | None = None
        self.turn_until = 0
        self.absent_until: dict[str, int] = {}  # by the name of a member
        self._was_closed = False  # whether it was full or paused when it was last settled
        self.read_settings(0)

    # --- changes ---------------------------------------------------------------------------------

    def touch(self, *groups: str) -> None:
        """Have the limit and these groups settled before the next claim, or at the end of the entry."""
        self._touched[self] = None
        for group in groups:
            self._stale[group] = None

    def read_settings(self, now_ms: int) -> None:
        """Apply the current settings of the limit and of its budgets."""
        if self.row.paused:
            self.note_resume(now_ms)
        # Only an edited export can name a limit that does not exist.
        is_shared = self._settings.get(self.name).shared
        self.row = self._settings.resolve(self.name) if is_shared else SettingsRow()
        self.rate = self.row.queue_rate()
        self.budgets = [row for row in map(self._settings.get, self.row.budget_names) if row.unit]
        # Whether groups compete for a budget. They then get equal shares of it, instead of equal starts.
        self.is_shared_by_cost = any(budget.rate for budget in self.budgets)
        busy = {group for queue in self.members for group in queue.use_groups().busy_names()}
        self.touch(*sorted(busy))

    def note_resume(self, now_ms: int) -> None:
        """Tell the members that an operator has resumed the limit or one of its groups."""
        for queue in self.members:
            queue.resumed_at = now_ms

    def add(self, queue: Q, save: Callable[[Q], None]) -> None:
        """Add a member. ``save`` is called before each change of a queue."""
        self.members = sorted([*self.members, queue], key=attrgetter("name"))
        groups = queue.use_groups()
        groups.set_blocked(self.blocked)
        self.recount("")
        # An insert checks its group only if it has a name, so check the unnamed group now.
        for group in sorted({"", *groups.names()}):
            self.update_group(group, save)

    def remove(self, queue: Q) -> None:
        """Remove a member."""
        self.members.remove(queue)
        groups = queue.use_groups()
        groups.set_blocked(())
        self.recount(*sorted(groups.busy_names()))
        self.absent_until.pop(queue.name, None)
        if self.turn is queue:
            self.turn = None

    def recount(self, *groups: str) -> None:
        """Note that leases of these groups have begun or ended."""
        self.running = sum([queue.leases() for queue in self.members])
        self.touch(*groups)

    def note_start(self, queue: Q, now_ms: int) -> None:
        """Use a token for a task that a member has started, and end the member's turn."""
        if self.rate is not None:
            empty_at_us = self.rate.consume(self.empty_at_us(), now_ms)
            until_ms = self.rate.full_ms(empty_at_us) + _BUCKET_KEPT_MS
            self._buckets.store_bucket(self.name, empty_at_us, until_ms)
        if self.turn is queue:
            self._end_turn(queue, now_ms)

    # --- what may start --------------------------------------------------------------------------

    def is_paused(self) -> bool:
        return bool(self.row.paused) or self._pauses.blocking(self.name, None) is not None

    def empty_at_us(self) -> int:
        """Return the time up to which the limit has used its tokens."""
        return self._buckets.empty_at_us(self.name)

    def tokens(self, now_ms: int) -> int:
        tokens = maxsize if self.rate is None else self.rate.tokens(self.empty_at_us(), now_ms)
        if not self.budgets:
            return tokens
        # Whether a second task may start depends on the cost of the first.
        return min(tokens, 1 if self._buckets.empty_at_us(self._debt_key) <= now_ms * 1_000 else 0)

    def repaid_ms(self) -> int:
        """Return the time from which the limit's budgets allow a start."""
        return (self._buckets.empty_at_us(self._debt_key) + 999) // 1_000 if self.budgets else 0

    def is_rate_bottleneck(self, now_ms: int) -> bool:
        return self.rate is not None and self.rate.is_bottleneck(self.empty_at_us(), now_ms)

    def free_slots(self) -> int:
        """Return how many more tasks ``max_running`` allows to run; can be negative if it was lowered."""
        return (self.row.max_running or maxsize) - self.running

    def group_free_slots(self, group: str) -> int:
        """Like ``free_slots``, for a group's plan or ``max_running_per_group``."""
        plan = self._settings.plans.of_queue(self.name).get(group)
        most = (None if plan is None else plan.max_running) or self.row.max_running_per_group
        if most is None:
            return maxsize
        return most - sum([queue.use_groups().busy_in(group) for queue in self.members])

    def allowed_starts(self, queue: Q, now_ms: int) -> int:
        """Return how many tasks a member may start now. The result can be negative."""
        starts = 0 if self.is_paused() else min(self.free_slots(), self.tokens(now_ms))
        if not self._waits_for_turn(queue, now_ms):
            return starts
        # With limits for each group, any start could take the slot or token that the turn is for.
        has_group_limits = self.row.has_group_limits or self._settings.plans.of_queue(self.name)
        return 0 if has_group_limits else starts - 1

    def wake_ms(self, queue: Q, now_ms: int) -> int:
        """Return when the passing of time alone may let a member start a task; not in the future if it cannot."""
        is_waiting = self._waits_for_turn(queue, now_ms)
        token_ms = 0
        if self.rate is not None:
            # During the turn of another member, the first token is that member's.
            token_ms = self.rate.wake_ms(self.empty_at_us() + is_waiting * self.rate.spacing_us)
        if self.budgets:
            token_ms = max(token_ms, self.repaid_ms())
        if is_waiting and not now_ms < token_ms < self.turn_until:
            return self.turn_until
        return token_ms

    def _waits_for_turn(self, queue: Q, now_ms: int) -> bool:
        is_reserved = self.turn is not None and self.turn is not queue and now_ms < self.turn_until
        return is_reserved and self._is_present(queue, now_ms)

    def _is_present(self, queue: Q, now_ms: int) -> bool:
        return self.absent_until.get(queue.name, 0) <= now_ms

    # --- settling --------------------------------------------------------------------------------

    def update_groups(self, save: Callable[[Q], None]) -> None:
        """Update the groups that were touched."""
        for group in self._stale:
            self.update_group(group, save)
        self._stale.clear()

    def update_group(self, group: str, save: Callable[[Q], None]) -> None:
        """Take a group out of the run queues of all members if it is blocked now, or put it back."""
        is_blocked = (
            self._buckets.is_throttled(self.name, group)
            or self._pauses.blocking(self.name, group) is not None
            or self.group_free_slots(group) <= 0
        )
        if is_blocked != (group in self.blocked):
            for queue in self.members:
                save(queue)
            self.blocked ^= {group}
            for queue in self.members:
                queue.use_groups().recheck(group)

    def update_held_back(self, now_ms: int) -> None:
        """Tell the members if the limit has just held them back, so that diagnostics do not blame their workers."""
        is_closed = self.free_slots() <= 0 or self.is_paused()
        if is_closed or self._was_closed:
            for queue in self.members:
                queue.held_back_at = now_ms
        self._was_closed = is_closed

    def update_turn(self, prng: Prng, now_ms: int, *, by_priority: bool) -> None:
        """End a turn that is over or that its member cannot use any more, and give the next one."""
        if self.turn is not None:
            if now_ms >= self.turn_until:
                self._end_turn(self.turn, now_ms)
            elif self.turn.has_batch(now_ms):
                return
        self.turn = None
        rivals = [
            queue
            for queue in self.members
            if self._is_present(queue, now_ms) and queue.has_batch(now_ms)
        ]
        if len(rivals) < 2:
            return
        if by_priority:
            priorities = {queue: queue.next_priority(now_ms) for queue in rivals}
            highest = max(priorities.values())
            rivals = [queue for queue in rivals if priorities[queue] == highest]
        # If slots are scarcer than tokens, share the slots. Otherwise slow tasks would collect all of them.
        if self.row.max_running and self.free_slots() <= self.tokens(now_ms):
            fewest = min([queue.leases() for queue in rivals])
            rivals = [queue for queue in rivals if queue.leases() == fewest]
        self.turn, self.turn_until = rivals[prng.below(len(rivals))], now_ms + TURN_MS

    def _end_turn(self, queue: Q, now_ms: int) -> None:
        excess_ms = TURN_MS - max(0, self.turn_until - now_ms) - PROMPT_MS
        if excess_ms > 0:
            self.absent_until[queue.name] = now_ms + ABSENCE_FACTOR * excess_ms
        self.turn = None

    def turn_rows(self) -> Iterator[tuple[str, int, bool]]:
        """Yield ``(member, until, whether it is absent)`` for a snapshot."""
        if self.turn is not None:
            yield self.turn.name, self.turn_until, False
        yield from ((name, until, True) for name, until in self.absent_until.items())
