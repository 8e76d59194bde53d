"""A cache for ``canonical_bytes``, which serializes records for state digests.

It speeds up the simulation, because all nodes have the same records, and most records rarely change.
"""

from typing import Any

from raftq_cluster.core.snapshots.digest import canonical_bytes


class DigestCache:
    """``pack`` is a memoized ``canonical_bytes``, with identical output."""

    def __init__(self) -> None:
        self._known: dict[Any, bytes] = {}

    def pack(self, value: Any) -> bytes:
        if not isinstance(value, tuple):
            return canonical_bytes(value)
        try:
            found = self._known.get(value)
        except TypeError:  # the tuple contains a list, so it is not hashable
            return canonical_bytes(value)
        if found is None:
            found = self._known[value] = b"(%b)" % b"".join(map(self.pack, value))
        return found
