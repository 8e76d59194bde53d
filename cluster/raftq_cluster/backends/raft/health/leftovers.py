"""Warn of the copies of old data that a forced recovery has left in the data directory.

No deletion or erasure reaches them. The node does not delete them itself, because the operator may still need them.
"""

from contextlib import suppress

from raftq_cluster.backends.raft.storage.data_dir import DataDir
from raftq_cluster.backends.raft.storage.errors import StorageError


class Leftovers:
    """Lists the data directory until it has no leftovers. None can appear later, because the node holds its lock."""

    def __init__(self, data_dir: DataDir) -> None:
        self._data_dir = data_dir
        self._names: list[str] | None = None  # None until the directory has been listed

    def tick(self) -> None:
        """Notice the leftovers that the operator has deleted."""
        if self._names is None or self._names:
            with suppress(
                StorageError
            ):  # as for lack of file descriptors; the next call tries again
                self._names = self._data_dir.leftovers()

    def warnings(self) -> tuple[str, ...]:
        return tuple(
            "a forced recovery has left a copy of the old data, which no erasure reaches:"
            f" once you have checked the result, delete {name} in the data directory"
            for name in self._names or ()
        )
