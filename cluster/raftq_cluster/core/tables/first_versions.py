"""Choose the starting version of a new task, so that a reused id never repeats a version.

A slow worker may still hold a deleted task when a new task with the same id is inserted. The new task therefore starts
at a higher version than the old task ever had. This way, an id and a version together always identify one task.

To limit the memory, ids are hashed to slots, and all ids in a slot share one starting version. So a task with a
completely new id can also start above version 0.
"""

from collections.abc import Iterable
from itertools import compress
from typing import Final
from zlib import crc32

# The number of hash slots for task ids. It must be a power of two. Changing it changes the snapshot format.
SLOTS: Final = 4_096


class FirstVersions:
    """A table of starting versions for new tasks. Task ids are hashed to slots, and each slot holds one version."""

    __slots__ = ("_versions",)

    def __init__(self) -> None:
        self._versions = [0] * SLOTS

    def of(self, id_: str) -> int:
        """Return the starting version for a new task with this id.

        It is higher than the last version of every deleted task whose id hashes to the same slot.
        """
        return self._versions[crc32(id_.encode()) & (SLOTS - 1)]

    def end(self, id_: str, version: int) -> None:
        """Record the last version of a deleted task, so that a later task with its id starts at a higher version."""
        # The slot calculation is repeated from ``of``, because a helper would cost a call for each deleted task.
        slot = crc32(id_.encode()) & (SLOTS - 1)
        if version >= self._versions[slot]:
            self._versions[slot] = version + 1

    def items(self) -> tuple[tuple[int, int], ...]:
        """Return ``(slot, version)`` for all versions above 0."""
        return tuple(compress(enumerate(self._versions), self._versions))

    def restore(self, items: Iterable[tuple[int, int]]) -> None:
        """Merge in the result of :meth:`items`, keeping the higher version for each slot."""
        for slot, version in items:
            self._versions[slot] = max(version, self._versions[slot])
