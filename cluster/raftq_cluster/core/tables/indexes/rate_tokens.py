"""Track which rate-limited queues and groups wait for their next token, and remember used tokens.

A token allows one claim. One timestamp, ``empty_at_us``, describes a token bucket: all tokens that were generated up to
that time are used (see ``rates``). A queue with tasks stores its own timestamp. This table stores the timestamps of
empty queues, of shared limits, of budgets and of rate-limited groups.

A group's key is its queue's name and its own name, joined by a space. Queue names contain no spaces, so the keys of
groups and queues never collide.

``State`` wakes the queues that wait for a token. ``handlers/limits/group_rates`` wakes the throttled groups, and
reevaluates a group when its rate has changed.

Snapshots store the buckets, ``waiting``, ``throttled`` and ``rate_changed`` as they are. These tables cannot be
recomputed on restore: one log entry wakes only a limited number of queues and groups, so some may still be waiting
although their token is due.
"""

from collections.abc import Iterator
from typing import Final

from raftq.wire.names import prefix_of
from raftq_cluster.core.outcomes import Cause
from raftq_cluster.core.tables.claim_order.budgets import SUFFIX
from raftq_cluster.core.tables.claim_order.rates import Rate
from raftq_cluster.core.tables.containers.sorted_list import Deadlines
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import SettingsTable

MAX_KEPT: Final = 100_000  # the maximum number of token buckets of empty queues and groups
# A prefix counts as large if it has more than ``MAX_KEPT / _LARGE_DIVISOR`` token buckets. When the table is full, the
# buckets of large prefixes are evicted first.
_LARGE_DIVISOR: Final = 100
# The most token buckets that one log entry drops, and the most queues that it wakes (about 1 ms of work).
_MAX_STEPS: Final = 1_000
# A full table evicts the buckets that it would drop first. So a budget's own bucket is kept beyond its groups'.
_BUDGET_KEPT_MS: Final = 7 * 86_400_000
_MINUTE_MS: Final = 60_000
_CAUSE_SUFFIX: Final = SUFFIX + "cause"


def group_key(queue: str, group: str) -> str:
    """Return the key of a group."""
    return f"{queue} {group}"


def is_group_key(name: str) -> bool:
    """Return whether ``name`` is the key of a group, and not the name of a queue."""
    return " " in name


def _prefix_of(name: str) -> str:
    return prefix_of(name.partition(" ")[0])


def _is_large(buckets: Deadlines) -> bool:
    return len(buckets) > max(1, MAX_KEPT // _LARGE_DIVISOR)


def rate_of(settings: SettingsTable, name: str) -> Rate | None:
    """Return the current rate of a queue, or of the group with the key ``name``."""
    queue, _, group = name.partition(" ")
    effective = settings.resolve(queue)
    if is_group_key(name):
        return effective.group_rate(settings.plans.of_queue(queue).get(group))
    return effective.queue_rate()


class RateLimits:
    """The rate limit state that is not stored in the queues themselves."""

    __slots__ = (
        "_buckets",
        "_by_prefix",
        "_large",
        "causes",
        "rate_changed",
        "throttled",
        "waiting",
    )

    def __init__(self) -> None:
        # The token buckets of groups and of empty queues. Each entry has two values: the time at which the bucket is
        # full again, and the bucket's ``empty_at_us`` timestamp, which ``Deadlines.number_of`` returns.
        self._buckets = Deadlines()
        # Two indexes for choosing which bucket to evict: the entries of ``_buckets`` by prefix, and an ordered set of
        # the prefixes that have many buckets.
        self._by_prefix: dict[str, Deadlines] = {}
        self._large: dict[str, None] = {}
        # The queues whose ready tasks wait for a rate token or for a batch. A queue's deadline is the end of its wait.
        self.waiting = Deadlines()
        # By limit or budget; see ``handlers/limits/causes``. Each has an entry in ``_buckets`` as its timer.
        self.causes: dict[str, Cause] = {}

        # The next two tables are maintained by ``handlers/limits/group_rates``.
        # ``throttled`` maps each group that has run out of rate tokens to the time of its next token.
        self.throttled = Deadlines()
        # An ordered set of the groups whose rate has changed. Their entries in ``throttled`` may be out of date.
        self.rate_changed: dict[str, None] = {}

    def update_waiting(self, queue: Queue, now_ms: int) -> None:
        """Add a queue to ``waiting`` if its ready tasks wait for a token, a turn or a batch; else remove it.

        Call this after the queue's ready tasks, tokens or settings have changed. Otherwise waiting claims are not woken
        when the next token is available.
        """
        due_ms = 0
        if queue.rate is not None and queue.ready and not queue.paused:
            due_ms = queue.rate.wake_ms(queue.empty_at_us)
        if due_ms <= now_ms and queue.limit is not None and queue.ready and not queue.paused:
            due_ms = queue.limit.wake_ms(queue, now_ms)
        if due_ms <= now_ms and queue.batch_size > 1 and not queue.paused:
            due_ms = queue.batch_due_ms() or 0
        if due_ms > now_ms:
            self.waiting.put(queue.name, due_ms)
        else:
            self.waiting.remove(queue.name)

    def advance(self, settings: SettingsTable, now_ms: int) -> Iterator[str]:
        """Drop refilled token buckets, and yield the waiting queues whose next token is due.

        Iterating removes those queues from ``waiting``. The work per call is limited.
        """
        buckets = self._buckets
        for _ in range(_MAX_STEPS):
            # If there are too many buckets, drop even those that have not refilled yet. Their queues or groups then get
            # all their tokens back early.
            is_overfull = len(buckets) > MAX_KEPT
            if not (is_overfull or buckets.is_due(now_ms)):
                break
            name = buckets.first()
            if self._large and not buckets.is_due(now_ms):
                _, prefix = max(
                    [(len(self._by_prefix[candidate]), candidate) for candidate in self._large]
                )
                name = self._by_prefix[prefix].first()
            rate = rate_of(settings, name)
            empty_at_us = buckets.number_of(name)
            if not is_overfull and rate is not None and rate.full_ms(empty_at_us) > now_ms:
                # The rate was lowered after the bucket was stored, so the bucket is not full yet. Keep it longer.
                self.store_bucket(name, empty_at_us, rate.full_ms(empty_at_us))
                continue
            self._remove_bucket(name)
            # Dropping the bucket has given the group all its tokens back, so end its throttling now.
            if is_overfull and name in self.throttled:
                self.throttled.put(name, now_ms)
        return self.waiting.take_due(now_ms, _MAX_STEPS)

    def remember_queue(self, queue: Queue) -> None:
        """Remember the used tokens of a queue that has become empty, so that its rate limit is not reset."""
        self.waiting.remove(queue.name)
        if queue.rate is not None and queue.empty_at_us:
            self.store_bucket(queue.name, queue.empty_at_us, queue.rate.full_ms(queue.empty_at_us))

    def store_bucket(self, name: str, empty_at_us: int, full_ms: int) -> None:
        """Remember the token bucket of a group or an empty queue until ``full_ms``, when the bucket is full again.

        ``empty_at_us`` is the bucket's state: all tokens that were generated up to that time are used.
        """
        self._buckets.put(name, full_ms, empty_at_us)
        prefix = _prefix_of(name)
        if prefix not in self._by_prefix:
            self._by_prefix[prefix] = Deadlines()
        self._by_prefix[prefix].put(name, full_ms)
        if _is_large(self._by_prefix[prefix]):
            self._large[prefix] = None

    def store_budget(self, name: str, empty_at_us: int, full_ms: int) -> None:
        """Like ``store_bucket``, for a budget or a debt. The end is rounded up, so that most calls sort nothing."""
        until_ms = (full_ms // _MINUTE_MS + 1) * _MINUTE_MS + (
            0 if " " in name else _BUDGET_KEPT_MS
        )
        if not self._buckets.renumber(name, until_ms, empty_at_us):
            self.store_bucket(name, empty_at_us, until_ms)

    def drop_budgets(self, prefix: str) -> None:
        """Forget the budgets, debts and causes of a prefix that has left. Other buckets soon expire by themselves."""
        for name, _ in self._by_prefix.get(prefix, Deadlines()).copied_items():
            if SUFFIX in name:
                self._remove_bucket(name)
                self.throttled.remove(name.removesuffix(SUFFIX))

    def _remove_bucket(self, name: str) -> None:
        if name not in self._buckets:
            return
        self._buckets.remove(name)
        if name.endswith(_CAUSE_SUFFIX):
            del self.causes[name.removesuffix(_CAUSE_SUFFIX)]
        prefix = _prefix_of(name)
        own = self._by_prefix[prefix]
        own.remove(name)
        if not _is_large(own):
            self._large.pop(prefix, None)
        if not own:
            del self._by_prefix[prefix]

    def empty_at_us(self, name: str) -> int:
        """Return the time up to which a group or an empty queue has used its tokens; 0 if no bucket is stored."""
        return self._buckets.number_of(name)

    def store_cause(self, name: str, cause: Cause) -> None:
        """Remember which task holds back a shared limit or a budget, until ``cause.until``."""
        self.causes[name] = cause
        self.store_bucket(name + _CAUSE_SUFFIX, 0, cause.until)

    def is_throttled(self, name: str, group: str) -> bool:
        """Return whether a group of a queue or of a shared limit waits for a token."""
        return group_key(name, group) in self.throttled

    def has_buckets(self) -> bool:
        """Return whether any token bucket is stored. A bucket can remain after its rate limit was removed."""
        return len(self._buckets) > 0

    def groups(self) -> list[str]:
        """Return the keys of the groups for which a token bucket or a debt is stored."""
        return [key.removesuffix(SUFFIX) for key, _ in self._buckets.items() if is_group_key(key)]

    def resume_queue(self, queue: Queue) -> None:
        """Restore the token bucket of a rate-limited queue that was empty and is now being created again."""
        if queue.rate is not None:
            queue.empty_at_us = self._buckets.number_of(queue.name)
        if queue.effective.uses != queue.name:  # otherwise the bucket is that of a shared limit
            self._remove_bucket(queue.name)

    def items(self) -> Iterator[tuple[str, int, int]]:
        """Return a copy of all remembered tokens for a snapshot, as arguments for ``store_bucket``."""
        buckets = self._buckets.copied_items()
        return (
            (name, empty_at_us, full_ms)
            for name, (full_ms, empty_at_us) in buckets
            if not name.endswith(_CAUSE_SUFFIX)
        )
