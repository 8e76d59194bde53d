"""The groups that an operator has paused, and the groups and queues that a worker has snoozed.

A pause and a snooze have the same effect: no task of the group or queue can be claimed, not even a started workflow.

- Pauses and snoozes are separate rows, so that a snooze never ends or shortens a pause.
- The rows are stored apart from the queues, because a pause must last even while its queue is empty.
- An operator's pause of a whole queue is not stored here, but in the queue's settings.

``handlers/limits/pauses`` changes the rows.
"""

from typing import Final

from raftq.wire.names import prefix_of
from raftq_cluster.core.outcomes import Pause
from raftq_cluster.core.tables.containers.sorted_list import Deadlines

# The maximum number of pauses, in total and per prefix (the first segment of a queue's name). Snoozes, which workers
# request, are counted separately and have the same limits.
MAX_PAUSES: Final = 100_000
MAX_PREFIX_PAUSES: Final = 10_000
_ALL_PREFIXES: Final = " "  # the key for the total in ``_counts``; no real prefix contains a space


def _key(queue: str, group: str | None, is_snooze: bool) -> str:
    return f"{queue} {is_snooze:d}" if group is None else f"{queue} {is_snooze:d} {group}"


class PauseTable:
    """All pauses and snoozes. A row stays in effect until it is removed, even if its end time has passed."""

    __slots__ = ("_counts", "_ends", "_group_counts", "by_queue", "size")

    def __init__(self) -> None:
        self.by_queue: dict[str, dict[str, Pause]] = {}  # queue -> key -> row
        self.size = 0
        self._ends = Deadlines()  # the end time of each row that has one, by key
        # The number of rows for each ``(prefix, is_snooze)``, to enforce the limits.
        self._counts: dict[tuple[str, bool], int] = {}
        # The number of pauses, without snoozes, for each ``(prefix, group)``.
        self._group_counts: dict[tuple[str, str | None], int] = {}

    def get(self, queue: str, group: str | None, *, is_snooze: bool) -> Pause | None:
        """Return the pause or snooze of a group. If ``group`` is None, return that of the whole queue."""
        rows = self.by_queue.get(queue)
        return None if rows is None else rows.get(_key(queue, group, is_snooze))

    def blocking(self, queue: str, group: str | None) -> Pause | None:
        """Like ``get``, but return the pause if there is one, and otherwise the snooze."""
        return self.get(queue, group, is_snooze=False) or self.get(queue, group, is_snooze=True)

    def is_paused_in(self, prefix: str, group: str) -> bool:
        """Return whether a group has a pause in any queue of a prefix. A snooze does not count."""
        return (prefix, group) in self._group_counts

    def has_room_for(self, pause: Pause) -> bool:
        """Return whether ``put`` would stay within the limits."""
        return self.has_room_for_all([pause])

    def has_room_for_all(self, rows: list[Pause]) -> bool:
        """Return whether adding ``rows`` stays within the limits. All must have the same ``is_snooze`` and prefix."""
        is_snooze = rows[0].is_snooze
        prefix = prefix_of(rows[0].queue)
        added = [self.get(row.queue, row.group, is_snooze=is_snooze) for row in rows].count(None)
        return not added or (
            self._counts.get((_ALL_PREFIXES, is_snooze), 0) + added <= MAX_PAUSES
            and self._counts.get((prefix, is_snooze), 0) + added <= MAX_PREFIX_PAUSES
        )

    def put(self, pause: Pause) -> None:
        """Add a pause or a snooze. A pause replaces the group's earlier pause, and a snooze its earlier snooze."""
        key = _key(pause.queue, pause.group, pause.is_snooze)
        rows = self.by_queue.setdefault(pause.queue, {})
        if key not in rows:
            self._count(pause, 1)
        rows[key] = pause
        if pause.until:
            self._ends.put(key, pause.until)
        else:
            self._ends.remove(key)

    def remove(self, pause: Pause) -> None:
        """Remove an existing row."""
        key = _key(pause.queue, pause.group, pause.is_snooze)
        rows = self.by_queue[pause.queue]
        del rows[key]
        if not rows:
            del self.by_queue[pause.queue]
        self._ends.remove(key)
        self._count(pause, -1)

    def _count(self, pause: Pause, delta: int) -> None:
        self.size += delta
        for prefix in (_ALL_PREFIXES, prefix_of(pause.queue)):
            if count := self._counts.pop((prefix, pause.is_snooze), 0) + delta:
                self._counts[prefix, pause.is_snooze] = count
        key = prefix_of(pause.queue), pause.group
        if not pause.is_snooze and (count := self._group_counts.pop(key, 0) + delta):
            self._group_counts[key] = count

    def next_end_ms(self) -> int | None:
        """Return when the next pause or snooze ends, or None if none has an end time."""
        return self._ends.next_ms()

    def is_due(self, now_ms: int) -> bool:
        """Return whether the end time of any pause or snooze has passed."""
        return self._ends.is_due(now_ms)

    def due(self, now_ms: int, limit: int) -> list[Pause]:
        """Return up to ``limit`` pauses and snoozes whose end time has passed, the earliest first."""
        return [self.by_queue[key.partition(" ")[0]][key] for key in self._ends.due(now_ms, limit)]

    def rows(self) -> list[Pause]:
        """Return all pauses and snoozes, in an order that can differ between nodes."""
        return [pause for rows in self.by_queue.values() for pause in rows.values()]

    def of_prefix(self, prefix: str) -> list[Pause]:
        """Return the rows of a prefix, sorted by their keys."""
        own = [rows for queue, rows in self.by_queue.items() if prefix_of(queue) == prefix]
        return [pause for _, pause in sorted([item for rows in own for item in rows.items()])]
