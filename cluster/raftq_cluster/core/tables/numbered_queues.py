"""Remember the next serial of queues without tasks, so that a queue never assigns the same serial twice.

A serial is the integer id that a task has in TaskQ's protocol. Each queue counts its serials from 1.

The exact next serial is *kept* for the queues that became empty most recently. To limit memory, all other queues are
*folded*: their names are hashed to slots, and each slot stores only the highest next serial of its queues. A folded
queue that is used again continues from its slot's number, so it may skip some serials.
"""

from collections import OrderedDict
from typing import Final

from raftq_cluster.core.tables.first_versions import FirstVersions

MAX_KEPT: Final = 10_000
# The most queues that one log entry evicts from ``NumberedQueues.kept``. Evicting this many takes half a millisecond.
MAX_FOLDS_PER_ENTRY: Final = 1_000


class NumberedQueues:
    """Remembers the next serial (integer task id) of each empty queue.

    The dict ``kept`` maps a queue's name to ``(next serial, made by TaskQ)``. The flag says that the queue was created
    through TaskQ's protocol, which makes fifo its default order. Evicting a queue from ``kept`` loses the flag.
    """

    __slots__ = ("first_serials", "kept")

    def __init__(self) -> None:
        self.kept: OrderedDict[str, tuple[int, bool]] = OrderedDict()
        # A queue that was evicted from ``kept`` gets its next serial from this table. The class ``FirstVersions`` is
        # reused for that: it hashes each name to a slot, and keeps the highest number for each slot.
        self.first_serials = FirstVersions()

    def __len__(self) -> int:
        return len(self.kept)

    def get(self, name: str) -> tuple[int, bool] | None:
        """Return an empty queue's next integer task id, and whether the queue was created through TaskQ's protocol.

        Return None if the queue is not in ``kept``.
        """
        return self.kept.get(name)

    def keep(self, name: str, next_serial: int, made_by_taskq: bool) -> None:
        """Remember a queue that has lost its last task."""
        self.kept[name] = (next_serial, made_by_taskq)

    def take(self, name: str, made_by_taskq: bool) -> tuple[int, bool]:
        """Return ``(next serial, made by TaskQ)`` for a queue that is being created, and remove it from ``kept``.

        The argument ``made_by_taskq`` is used only if the queue is not in ``kept``.
        """
        kept = self.kept.pop(name, None)
        if kept is not None:
            return kept
        # Serials start at 1, but ``first_serials.of`` returns 0 if it has no record for this name.
        next_serial = max(1, self.first_serials.of(name))
        return next_serial, made_by_taskq

    def fold(self) -> None:
        """Evict the oldest queues from ``kept`` if it has more than ``MAX_KEPT``. The work per call is limited."""
        for _ in range(min(MAX_FOLDS_PER_ENTRY, len(self.kept) - MAX_KEPT)):
            self.fold_queue(next(iter(self.kept)))

    def fold_queue(self, name: str) -> None:
        """Remove a queue from ``kept``, and record its next serial in a hash slot that it shares with other queues.

        If the queue is used again, it may skip some serials (integer task ids), but never repeats one.
        """
        next_serial, _ = self.kept.pop(name)
        # Subtract 1, because ``first_serials.end`` takes the last serial that was used, not the next serial.
        self.first_serials.end(name, next_serial - 1)

    def skip(self, count: int) -> None:
        """Skip the next ``count`` serials of all empty queues, for the operation ``SkipSerials``.

        The PostgreSQL backend applies that operation after it has lost log entries. The lost entries may have assigned
        serials, which must not be assigned again.
        """
        for name, (next_serial, made_by_taskq) in self.kept.items():
            self.kept[name] = (next_serial + count, made_by_taskq)
        folded = self.first_serials.items()
        # ``restore`` keeps the higher number for each slot, so this raises every used slot by ``count``.
        self.first_serials.restore([(slot, serial + count) for slot, serial in folded])

    def items(self) -> list[tuple[str, int, bool]]:
        """Return the kept queues, in the order in which they became empty."""
        return [(name, *kept) for name, kept in self.kept.items()]
