"""Track which shard owns each prefix, as far as this node knows.

The shards file gives the first owner. After a move, the row with the highest epoch decides
(``core/tables/store/prefixes``). This node reads the rows of its own shard from its state. Other shards report theirs
with their status, and before any response that follows a change. The knowledge can be out of date, which is safe for a
request that names a queue: only the owner's state machine executes it.

But "not found" and a merged listing combine what several shards had at different moments, so a hand-over in between
could hide tasks. Such a response counts only if ``is_unchanged_since`` holds for the time in which it was gathered.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Final

from raftq.wire.names import prefix_of
from raftq_cluster.core.outcomes import NotDone
from raftq_cluster.core.tables.store.prefixes import OWNED, RELEASED, PrefixRow, can_match
from raftq_cluster.shards.shard_file import ShardFile

MAX_NAMES: Final = 100_000  # the size of the cache that maps names to shards
IN_TRANSIT: Final = NotDone("unavailable", "a prefix is moving to another shard: retry")


class Owners:
    """Maps names to shards. ``own_rows`` returns the rows of this node's shard."""

    # Set by ``_update``.
    of: Callable[[str], str]  # returns the shard that owns a queue or namespace
    latest: dict[str, PrefixRow]  # the row with the highest epoch, by prefix
    _by_prefix: dict[str, str]
    _is_handing_over: bool  # a prefix is released, and its new owner does not serve it yet

    def __init__(self, file: ShardFile, own_rows: Callable[[], Sequence[PrefixRow]]) -> None:
        self.file = file
        self.own = file.own
        self.version = 0  # raised by each change of the file, or of a move's phase
        self.listeners: list[Callable[[], None]] = []  # called soon after such a change
        self._own_rows = own_rows
        self._last_own_rows: Sequence[PrefixRow] = ()
        self._rows: dict[str, dict[str, PrefixRow]] = {}  # by shard and prefix
        file.on_change = self._update
        self._update()

    def refresh(self) -> None:
        """Read the rows of this node's shard. That costs almost nothing unless they have changed."""
        rows = self._own_rows()
        if rows is not self._last_own_rows:
            self._last_own_rows = rows
            self.report(self.own, rows)

    def report(self, shard: str, rows: Sequence[PrefixRow]) -> None:
        """Note the current rows of a shard."""
        before = self._rows.get(shard, {}).values()
        self._rows[shard] = {row.prefix: row for row in rows}
        if [row[:3] for row in before] != [row[:3] for row in rows]:  # prefix, epoch and phase
            self._update()

    def row(self, shard: str, prefix: str) -> PrefixRow:
        """Return what a shard has last reported about a prefix."""
        return self._rows.get(shard, {}).get(prefix) or PrefixRow(prefix, 0, OWNED, "")

    def is_unchanged_since(self, version: int) -> bool:
        """Return whether each prefix has been served by the same shard ever since ``self.version`` was ``version``."""
        self.refresh()
        return version == self.version and not self._is_handing_over

    def _update(self) -> None:
        file = self.file
        rows = [row for shard in file.shards for row in self._rows.get(shard, {}).values()]
        rows = sorted([row for row in rows if row.owner in file.shards], key=lambda row: row.epoch)
        self.latest = {row.prefix: row for row in rows}
        by_prefix = self._by_prefix = file.owners | {row.prefix: row.owner for row in rows}
        default = file.default_shard
        self.of = lru_cache(MAX_NAMES)(lambda name: by_prefix.get(prefix_of(name), default))
        self._is_handing_over = any(
            row.phase == RELEASED and self.row(row.owner, row.prefix).epoch < row.epoch
            for row in rows
        )
        self.version += 1
        for listener in self.listeners:  # not at once, because a log entry may be half reported
            asyncio.get_running_loop().call_soon(listener)

    def matching(self, patterns: Iterable[str], prefixes: Iterable[str] = ()) -> set[str]:
        """Return the shards that can have matching queues, or all shards if there is no pattern and no prefix.

        A pattern is the name of a queue, or a prefix followed by ``*``.
        """
        shards = set[str]()
        for pattern in (*patterns, *[f"{prefix}*" for prefix in prefixes]):
            if prefix_of(pattern).endswith("*"):
                shards.update(
                    [shard for one, shard in self._by_prefix.items() if can_match(pattern, one)]
                )
                shards.add(self.file.default_shard)  # the pattern also matches unlisted prefixes
            else:
                shards.add(self.of(pattern))
        return shards or set(self.file.shards)

    def described(self) -> dict[str, str]:
        """Return the prefixes of each shard, as text for display."""
        owned = {
            name: [one for one, shard in self._by_prefix.items() if shard == name]
            for name in self.file.shards
        }
        texts = {name: ", ".join(prefixes) or "none" for name, prefixes in owned.items()}
        return texts | {self.file.default_shard: "all others"}
