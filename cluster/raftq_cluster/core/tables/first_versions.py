"""Remember where the versions of a task must start if its id was used before.

A slow worker may still hold an old task while another task with the same id exists. So the new task starts above all
versions of the old one, and an id with a version always means the same task.

To limit the memory, ids are hashed to slots, and each slot has one number. So the version of a task with a completely
new id can also start above 0.
"""

from collections.abc import Iterable
from itertools import compress
from typing import Final
from zlib import crc32

SLOTS: Final = 4_096  # a power of two, and part of the format of snapshots


class FirstVersions:
    """Maps the hash slot of an id to the version at which the next task with that id starts."""

    __slots__ = ("_versions",)

    def __init__(self) -> None:
        self._versions = [0] * SLOTS

    def of(self, id_: str) -> int:
        """Return the first version for a task with this id: 0 unless a task with the same slot has ended."""
        return self._versions[crc32(id_.encode()) & (SLOTS - 1)]

    def end(self, id_: str, version: int) -> None:
        """Remember that a task has ended at a version."""
        # Repeated from ``of`` to save a call for each deleted task.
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
