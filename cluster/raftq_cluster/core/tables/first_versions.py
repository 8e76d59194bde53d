"""Remember where the versions of a task must start if its id was used before.

A slow worker may still hold an old task while another task with the same id exists. So the new task starts above all
versions of the old one, and an id with a version always means the same task.

To limit the memory, only one number is stored for each hash of an id. So the version of a task with a completely new id
can also start above 0.
"""

from collections.abc import Iterable
from typing import Final
from zlib import crc32

HASHES: Final = 4_096  # the number of slots: a power of two, and part of the format of snapshots


class FirstVersions:
    """The hash of an id -> the version at which the next task with such an id starts."""

    __slots__ = ("_versions",)

    def __init__(self) -> None:
        self._versions = [0] * HASHES

    def of(self, id_: str) -> int:
        """Return the first version for a task with this id: 0 unless a task with the same id hash has ended."""
        return self._versions[crc32(id_.encode()) & (HASHES - 1)]

    def end(self, id_: str, version: int) -> None:
        """Remember that a task has ended at a version."""
        # Repeated from ``of`` to save a call for each deleted task.
        id_hash = crc32(id_.encode()) & (HASHES - 1)
        if version >= self._versions[id_hash]:
            self._versions[id_hash] = version + 1

    def items(self) -> tuple[tuple[int, int], ...]:
        """Return ``(hash, version)`` for all versions above 0."""
        return tuple([item for item in enumerate(self._versions) if item[1]])

    def restore(self, items: Iterable[tuple[int, int]]) -> None:
        """Merge in the result of :meth:`items`, keeping the higher version for each hash."""
        for id_hash, version in items:
            self._versions[id_hash] = max(version, self._versions[id_hash])
