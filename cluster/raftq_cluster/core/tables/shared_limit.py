"""Limits that several queues share.

A limit is a row of settings with ``shared``. Its *members* are the queues with tasks whose setting ``uses`` names it.
Its token buckets, plans, pauses and snoozes are in the usual tables, under its name. So a :class:`Limit` is an index,
except for the turns. Its methods take time proportional to the members, and never to the tasks or groups.

**Turns.** A worker claims again in the entry that ends its task, so it would keep a slot forever. Therefore, whenever a
task may start and several members have one, a random member gets the *turn*, and the others leave that start to it. The
machine cannot know who waits for a task. So a member that claims late or never is *absent* for a while: it gets no
turn, and waits for none.
"""

from collections.abc import Callable, Iterator
from operator import attrgetter
from sys import maxsize
from typing import Any, Final, Generic, Protocol, TypeVar

from raftq_cluster.core.tables.claim_order.groups import GroupedReady
from raftq_cluster.core.tables.claim_order.pauses import PauseTable
from raftq_cluster.core.tables.containers.prng import Prng
from raftq_cluster.core.tables.settings import SettingsTable

MAX_MEMBERS: Final = 32
TURN_MS: Final = 200
# A member that needs longer than PROMPT_MS for its turn is absent for ABSENCE times the excess. So a member whose
# workers are busy or gone holds back the others for about a twentieth of the time.
PROMPT_MS: Final = 20
ABSENCE: Final = 20


class Member(Protocol):
    """What a limit needs of a queue."""

    name: str

    def leases(self) -> int: ...
    def has_batch(self, now_ms: int) -> bool: ...
    def group_names(self) -> list[str]: ...
    def use_groups(self) -> GroupedReady[Any]: ...


class Buckets(Protocol):
    """What a limit needs of ``RateLimits``."""

    def empty_at_us(self, name: str) -> int: ...
    def store_bucket(self, name: str, empty_at_us: int, full_ms: int) -> None: ...
    def is_throttled(self, name: str, group: str) -> bool: ...


Q = TypeVar("Q", bound=Member)


class Limit(Generic[Q]):
    """One shared limit, while a member has tasks."""

    def __init__(
        self, name: str, settings: SettingsTable, buckets: Buckets, pauses: PauseTable,
        touched: "dict[Limit[Q], None]",
    ) -> None:  # fmt: skip
        self.name = name
        self._touched = touched  # ``State.touched_limits``
        self._settings = settings
        self._buckets = buckets
        self._pauses = pauses
        self.members: list[Q] = []  # sorted by name
        self.running = 0
        # The groups that may start no task. All members read this set; it is exact for the groups that have tasks.
        self.blocked: set[str] = set()
        self.stale: dict[str, None] = {}  # the groups that ``update_groups`` must check
        self.turn: Q | None = None
        self.turn_until = 0
        self.absent_until: dict[str, int] = {}
        self.read_settings()

    def read_settings(self) -> None:
        self.row = self._settings.resolve(self.name)
        self.rate = self.row.queue_rate()
        self.touch("", *sorted([it for queue in self.members for it in queue.group_names()]))

    def recount(self, group: str) -> None:
        """Note that a lease of a member has begun or ended."""
        self.running = sum([queue.leases() for queue in self.members])
        self.touch(group)

    def touch(self, *groups: str) -> None:
        """Have the limit and these groups checked before the next claim, and at the end of the entry."""
        self._touched[self] = None
        self.stale |= dict.fromkeys(groups)

    def set_members(self, members: list[Q]) -> None:
        self.members = sorted(members, key=attrgetter("name"))
        self.recount("")

    def remove(self, queue: Q) -> None:
        self.set_members([member for member in self.members if member is not queue])
        self.absent_until.pop(queue.name, None)
        if self.turn is queue:
            self.turn = None

    def is_paused(self) -> bool:
        return bool(self.row.paused) or self._pauses.blocking(self.name, None) is not None

    def empty_at_us(self) -> int:
        return self._buckets.empty_at_us(self.name)

    def free_slots(self) -> int:
        return (self.row.max_running or maxsize) - self.running

    def tokens(self, now_ms: int) -> int:
        return maxsize if self.rate is None else self.rate.tokens(self.empty_at_us(), now_ms)

    def group_free_slots(self, group: str) -> int:
        plan = self._settings.plans.of_queue(self.name).get(group)
        most = (None if plan is None else plan.max_running) or self.row.max_running_per_group
        if most is None:
            return maxsize
        return most - sum([queue.use_groups().busy_in(group) for queue in self.members])

    def allowed_starts(self, queue: Q, now_ms: int) -> int:
        """Return how many tasks a member may start now."""
        starts = 0 if self.is_paused() else min(self.free_slots(), self.tokens(now_ms))
        if not self._waits_for_turn(queue, now_ms):
            return starts
        # With limits for each group, any start could take the slot or token that the turn is for.
        has_group_limits = self.row.has_group_limits or self._settings.plans.of_queue(self.name)
        return 0 if has_group_limits else starts - 1

    def _waits_for_turn(self, queue: Q, now_ms: int) -> bool:
        is_reserved = self.turn is not None and self.turn is not queue and now_ms < self.turn_until
        return is_reserved and self.absent_until.get(queue.name, 0) <= now_ms

    def wake_ms(self, now_ms: int) -> int:
        """Return when the next token is due or the turn ends, if that is in the future."""
        token_ms = 0 if self.rate is None else self.rate.wake_ms(self.empty_at_us())
        return token_ms if token_ms > now_ms or self.turn is None else self.turn_until

    def note_start(self, queue: Q, now_ms: int) -> None:
        """Use a token, and end the member's turn."""
        if self.rate is not None:
            empty_at_us = self.rate.consume(self.empty_at_us(), now_ms)
            self._buckets.store_bucket(self.name, empty_at_us, self.rate.full_ms(empty_at_us))
        if self.turn is queue:
            self._end_turn(queue, now_ms)

    def _end_turn(self, queue: Q, now_ms: int) -> None:
        excess_ms = TURN_MS - max(0, self.turn_until - now_ms) - PROMPT_MS
        if excess_ms > 0:
            self.absent_until[queue.name] = now_ms + ABSENCE * excess_ms
        self.turn = None

    def update_groups(self, save: Callable[[Q], None]) -> None:
        """Take the stale groups out of the run queues of all members, or put them back."""
        for group in self.stale:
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
        self.stale = {}

    def update_turn(self, prng: Prng, now_ms: int) -> None:
        """End a turn that is over or useless, and give the next one."""
        if self.turn is not None and now_ms >= self.turn_until:
            self._end_turn(self.turn, now_ms)
        elif self.turn is not None and self.turn.has_batch(now_ms):
            return
        self.turn = None
        able = [queue for queue in self.members if queue.has_batch(now_ms)]
        present = [queue for queue in able if self.absent_until.get(queue.name, 0) <= now_ms]
        if len(present) > 1:
            # If slots are scarcer than tokens, share the slots. Otherwise slow tasks would collect all of them.
            if self.row.max_running and self.free_slots() <= self.tokens(now_ms):
                fewest = min([queue.leases() for queue in present])
                present = [queue for queue in present if queue.leases() == fewest]
            self.turn, self.turn_until = present[prng.below(len(present))], now_ms + TURN_MS

    def turn_rows(self) -> Iterator[tuple[str, int, bool]]:
        """Yield ``(member, until, whether it is absent)`` for a snapshot."""
        if self.turn is not None:
            yield self.turn.name, self.turn_until, False
        yield from ((name, until, True) for name, until in self.absent_until.items())
