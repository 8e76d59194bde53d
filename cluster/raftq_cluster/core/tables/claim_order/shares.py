"""Track how much worker time the groups of a queue have had, so that slow groups do not crowd out quick ones.

This is a variant of start-time fair queueing (Goyal, Vin and Cheng, 1996) for runs whose length is known only
afterwards:

- Each group has a virtual time, its *mark*. The group with the lowest mark is served next.
- The queue has a virtual time too, its ``level``. When a group begins to wait, its mark is raised to the level if
  it is lower.
- When a run ends, its group's mark grows by the run's length. The level grows by half of that length, divided by the
  number of competing groups.

The level rises more slowly than the marks. So a group with quick tasks is served before groups with slow tasks, even if
thousands of slow groups have not run yet. The level always rises, so no group starves: each gets at least about half of
an equal share.

A mark below the level is a *credit*, of at most one average run. A mark above the level is a *debt*, of at most one of
the group's own runs.

Idle time, in which the queue's tasks use no worker, raises the level too. Otherwise a debt would last for hours if runs
are short and rare, for example because of a quota. When a run ends, some idle time is added to the run's length to
compute the new level. Three rules keep this from starving other groups:

- Idle time is added only until the sum reaches the length of an average run. So the level still rises more slowly than
  the marks of slow groups.
- The added time is deducted from the credit of the group that has run. Otherwise that credit would delay groups that
  arrive later.
- A long idle period is spread over several runs. Otherwise only the first groups to run would lose their credit.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple
from zlib import crc32

from raftq_cluster.core.tables.containers.sorted_list import Deadlines
from raftq_cluster.core.tables.store.overhead import DEBT_BYTES, Overhead

# The most worker time that a group is charged for one run. This bounds how long the group must wait afterwards.
MAX_RUN_MS: Final = 60_000
# A debt records that a group without tasks has had more than its share of worker time. A queue stores at most this many
# debts, and drops the smallest first.
MAX_DEBTS: Final = 10_000
# Virtual time is counted in 1/256 ms, so that dividing a short run among many groups does not round to 0.
_UNITS_PER_MS: Final = 256
_AVERAGED_RUNS: Final = 16
# A queue's virtual time also advances for idle time, in which its tasks use no worker. Idle time is applied in
# portions: whenever a run ends, at most 1/_IDLE_PARTS of the accumulated idle time is applied.
_IDLE_PARTS: Final = 8
# A debt is obsolete once the queue's virtual time has caught up with the group's. Each finished run deletes up to this
# many obsolete debts. A run adds at most one debt, so obsolete debts cannot pile up.
_MAX_DROPPED: Final = 2


class SavedShares(NamedTuple):
    """The fair-queueing state of one queue (``Shares``), as a snapshot stores it."""

    scale: tuple[int, int, int, int]  # ``level``, ``average``, ``highest`` and ``charged_at``
    # ``(name, virtual time, Group.spare_turns)`` for each group with tasks. It can be iterated only once.
    marks: Iterable[tuple[str, int, int]]
    # ``(hash of the name, virtual time)`` for each group without tasks that has had more than its share.
    debts: list[tuple[str, int]]


def _debtor(group: str) -> str:
    """Return the key under which the virtual time of a group without tasks is stored.

    It is a hash, because the group's name must not remain in the state after its tenant is erased.
    """
    return f"{crc32(group.encode()):x}"


class Shares:
    """The fair-queueing state of one queue: its virtual time (``level``), and the debts of groups without tasks.

    Each group has a virtual time too, its *mark*. A mark above ``level`` is a debt: the group has had more than its
    share of worker time. ``level`` is 0 until groups compete.
    """

    __slots__ = ("_debts", "_overhead", "average", "charged_at", "highest", "level")

    def __init__(self, overhead: Overhead) -> None:
        self.level = 0
        self.average = 0  # the average length of recent runs, weighted by length
        self.highest = 0  # the highest virtual time of the queue or any of its groups
        self.charged_at = 0  # the log time up to which runs and idle time are included in ``level``
        # The virtual times of groups without tasks. Each time acts as a deadline: once ``level`` reaches that time, the
        # entry can be dropped.
        self._debts = Deadlines()
        self._overhead = overhead

    def charge(self, mark: int, run_ms: int, rivals: int, now_ms: int) -> int:
        """Charge a group for a run, and return the group's new virtual time. The queue's ``level`` advances too.

        ``mark`` is the group's old virtual time, and ``rivals`` is the number of other groups that compete for workers.
        """
        cost = (min(max(run_ms, 0), MAX_RUN_MS) + 1) * _UNITS_PER_MS
        self.average += (cost - self.average) * cost // (cost + _AVERAGED_RUNS * self.average)
        idle = self._take_idle_time(cost, now_ms)
        start = min(max(mark, self.level - self.average) + idle, self.level)
        mark = max(mark, start + cost)
        self.level += (cost + idle) // (2 * (rivals + 1)) + 1
        self.highest = max(self.highest, self.level, mark)
        if self._debts.is_due(self.level):
            for debtor in self._debts.due(self.level, _MAX_DROPPED):
                self._drop_debt(debtor)
        return mark

    def _take_idle_time(self, cost: int, now_ms: int) -> int:
        """Take a portion of the accumulated idle time, and return it in units of virtual time.

        Idle time is time in which the queue's tasks used no worker. This method is called when a run ends, and ``cost``
        is that run's length, in the same units. The remaining idle time, up to a minute, is left for later calls.
        """
        # Shortcut for a busy queue, where many runs end in the same log entry with no idle time between them.
        if now_ms == self.charged_at:
            return 0
        since_ms = max(self.charged_at or now_ms, now_ms - MAX_RUN_MS)
        elapsed = (now_ms - since_ms) * _UNITS_PER_MS
        idle = max(min((elapsed - cost) // _IDLE_PARTS, self.average - cost), 0)
        self.charged_at = min(since_ms + (cost + idle) // _UNITS_PER_MS, now_ms)
        return idle

    def forgive(self) -> int:
        """Forget which groups have had more than their share. Called while the queue serves its groups round-robin.

        Return the queue's new virtual time, which is at least that of every group.
        """
        self.level = self.highest
        return self.level

    def remember(self, group: str, mark: int) -> None:
        """Store the virtual time (``mark``) of a group that has run out of tasks, if it has had more than its share."""
        if mark > self.level:
            self.add_debt(_debtor(group), mark)

    def recall(self, group: str) -> int:
        """Remove and return the stored virtual time of a group that has tasks again, or 0 if none is stored."""
        return self._drop_debt(_debtor(group)) if self.level else 0

    def add_debt(self, debtor: str, mark: int) -> None:
        if debtor not in self._debts:
            self._overhead.size_bytes += DEBT_BYTES
        self._debts.put(debtor, mark, mark)
        if len(self._debts) > MAX_DEBTS:
            self._drop_debt(self._debts.first())

    def _drop_debt(self, debtor: str) -> int:
        mark = self._debts.number_of(debtor)
        if mark:
            self._debts.remove(debtor)
            self._overhead.size_bytes -= DEBT_BYTES
        return mark

    def overhead_bytes(self) -> int:
        """Return the bytes that this object has added to the estimated memory overhead."""
        return DEBT_BYTES * len(self._debts)

    def saved(self, marks: Iterable[tuple[str, int, int]]) -> SavedShares:
        """Return the data for a snapshot. ``marks`` has the virtual times of the groups that have tasks."""
        debts = [(debtor, mark) for debtor, (mark, _) in self._debts.items()]
        return SavedShares((self.level, self.average, self.highest, self.charged_at), marks, debts)
