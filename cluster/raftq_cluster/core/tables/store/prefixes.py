"""Record which prefixes have moved into or out of this shard, and which are moving.

The *prefix* of a queue or namespace is the first segment of its name. Only a prefix that has taken part in a move has a
row in the table. The shard treats any other prefix as its own. ``handlers/store/prefix_moves`` describes the phases of
a move.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq.wire.names import prefix_of
from raftq_cluster.core.tables.lease_grace import MAX_GRACE_MS

OWNED: Final = "owned"
FENCED: Final = "fenced"  # the prefix is read-only here while it is copied to another shard
# This shard has given up the prefix, but keeps the data until the target shard serves it.
RELEASED: Final = "released"
RECEIVING: Final = "receiving"
RECEIVED: Final = "received"  # this shard has a complete copy, but does not serve it yet
DROPPING: Final = "dropping"  # this shard deletes its copy
GONE: Final = "gone"
PHASES: Final = (OWNED, FENCED, RELEASED, RECEIVING, RECEIVED, DROPPING, GONE)

# How many prefixes a shard can record as moved. The table must stay small, because shards send each other all of it.
MAX_PREFIXES: Final = 1_000
# Workers cannot renew leases while a prefix moves. So a lease that ends during the move is extended by this much at a
# time.
LEASE_STEP_MS: Final = 1_000


def can_match(pattern: str, prefix: str) -> bool:
    """Return whether a pattern can match a name with this prefix."""
    segment = prefix_of(pattern)
    return segment == prefix or (segment.endswith("*") and prefix.startswith(segment[:-1]))


class PrefixRow(NamedTuple):
    """One shard's view of a prefix. If shards disagree, the row with the highest epoch is current."""

    prefix: str
    # The epoch is raised when a move starts, and again when the move is committed or cancelled. So an odd epoch means
    # that the prefix is being copied.
    epoch: int
    phase: str
    owner: str  # the shard that owns the prefix in this epoch
    target: str = ""  # the shard to which the prefix is being copied
    since_ms: int = 0  # when the move started, or, in the phase ``OWNED``, when it ended
    # Leases that were granted before ``since_ms`` do not expire before this time.
    grace_until_ms: int = 0
    attempt: int = 0  # identifies the attempt to copy the prefix to this shard
    parts: int = 0  # the number of parts of the copy received so far
    tasks: int = 0
    failure: str = ""  # why the last move was cancelled

    def opened(self, epoch: int, owner: str, now_ms: int) -> "PrefixRow":
        """Return the prefix's new row for the end of a move: ``owner`` serves the prefix from ``now_ms`` on.

        The row gives existing leases a grace period, because they could not be renewed during the move.
        """
        grace_ms = min(max(now_ms - self.since_ms, LEASE_STEP_MS), MAX_GRACE_MS)
        return PrefixRow(
            self.prefix, epoch, OWNED, owner, "", now_ms, now_ms + grace_ms, tasks=self.tasks
        )


class PrefixTable:
    """Records which shard owns each moved or moving prefix, and whether clients may read or write it here."""

    __slots__ = ("_by_prefix", "away", "closed", "dropping", "moving", "rows")

    def __init__(self) -> None:
        self._by_prefix: dict[str, PrefixRow] = {}
        self.rows: tuple[PrefixRow, ...] = ()  # sorted; each change makes a new tuple
        # The prefixes that are moving between shards or belong to another shard. Clients cannot write to them here.
        self.closed: frozenset[str] = frozenset()
        self.away: frozenset[str] = frozenset()  # the prefixes that clients cannot even read here
        self.moving: tuple[str, ...] = ()
        self.dropping: tuple[str, ...] = ()

    def get(self, prefix: str) -> PrefixRow:
        """Return the row of a prefix. One that has never moved is ``OWNED`` in epoch 0."""
        return self._by_prefix.get(prefix) or PrefixRow(prefix, 0, OWNED, "")

    def has_room_for(self, prefix: str) -> bool:
        return prefix in self._by_prefix or len(self._by_prefix) < MAX_PREFIXES

    def put(self, row: PrefixRow) -> None:
        self._by_prefix[row.prefix] = row
        self.rows = rows = tuple(sorted(self._by_prefix.values()))
        self.closed = frozenset([row.prefix for row in rows if row.phase != OWNED])
        self.away = frozenset([row.prefix for row in rows if row.phase not in (OWNED, FENCED)])
        self.moving = tuple([row.prefix for row in rows if row.phase not in (OWNED, GONE)])
        self.dropping = tuple([row.prefix for row in rows if row.phase == DROPPING])

    def is_closed(self, name: str) -> bool:
        """Return whether a queue or namespace is closed to writes, because it is moving or belongs to another shard."""
        return bool(self.closed) and prefix_of(name) in self.closed

    def is_away(self, name: str) -> bool:
        """Return whether a queue or namespace belongs to another shard, although a copy may be here."""
        return bool(self.away) and prefix_of(name) in self.away

    def readable(self, names: Iterable[str]) -> Iterable[str]:
        """Lazily filter out the names that belong to another shard."""
        return (name for name in names if not self.is_away(name)) if self.moving else names

    def lease_end_ms(self, queue: str, granted_ms: int, now_ms: int) -> int:
        """Return the time until which a lease in ``queue`` is extended, or 0 if it is not extended.

        Leases are extended when their queue's prefix moves between shards, because they cannot be renewed meanwhile.
        """
        row = self.get(prefix_of(queue))
        if row.phase != OWNED:
            return now_ms + LEASE_STEP_MS
        return row.grace_until_ms if granted_ms < row.since_ms else 0
