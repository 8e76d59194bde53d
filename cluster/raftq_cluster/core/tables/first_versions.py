"""Remember where the versions of a task must start if its id was used before.

A slow worker may still hold an old task while another task with the same id exists. So the new task starts above all
versions of the old one, and an id with a version always means the same task.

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
    """Maps the hash slot of an id to the version at which the next task with that id starts."""

    __slots__ = ("_versions",)

    def __init__(self) -> None:
        self._versions = [0] * SLOTS

    def of(self, id_: str) -> int:
        """Return the version at which a new task with this id starts: above all deleted tasks in the id's hash slot."""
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
