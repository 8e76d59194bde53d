"""The exceptions of storage. Each of them except ``StorageFullError`` stops the node.

``OSError`` is translated here and nowhere else. Every message is one sentence that names the file.
"""

import errno
import shlex
from pathlib import Path
from typing import Final

# Running out of file descriptors is treated like a full disk, because both problems are temporary. Other programs may
# be holding the descriptors.
_NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE})


class StorageError(Exception):
    """Storage cannot do what was asked."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"{path}: {reason}")
        self.path = path


class StorageFullError(StorageError):
    """There is no space or no file descriptor left. Nothing has changed; the same call can succeed later."""


class StorageFailedError(StorageError):
    """The operating system reported an error for a read, a write or a sync. The node must stop.

    A failed sync is never repeated, because a second one could succeed without writing the data.
    """


class CorruptError(StorageError):
    """Data that was safely on disk is damaged or missing. The node must not start."""

    def __init__(self, path: Path, offset: int, reason: str) -> None:
        super().__init__(path, f"corrupt at byte {offset}: {reason}")
        self.offset = offset

    def with_remedy(self, directory: Path) -> str:
        """Return the message for an operator whose command has failed on this data directory."""
        return (
            f"{self}. Replace this node. If no other node has its data, export what is intact:"
            f" raftqd recover --data-dir {shlex.quote(str(directory))} --export FILE"
        )


class LockedError(StorageError):
    """Another running node uses the data directory."""


class DivergedError(StorageError):
    """The node's state differed from the cluster's, so it must not start. ``path`` is the report about it."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            path,
            "this node stopped because its state differed from that of the others, and does not"
            " start again while this report exists; the report says what to do",
        )


class RolledBackDirError(StorageError):
    """The data directory is an old copy, or its cluster was replaced, so the node must not start.

    ``path`` is the report that explains this to the operator.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(
            path,
            "other nodes have found that this data directory is out of date, and the node"
            " does not start again while this report exists; the report says what to do",
        )


class WrongOwnerError(StorageError):
    """The directory or file belongs to another node, or was not made by raftq."""


class UnsupportedFormatError(StorageError):
    """The file has a format that this version cannot read."""


def storage_error(error: OSError, path: Path, action: str) -> StorageError:
    """Translate an ``OSError``: ``StorageFullError`` if space or descriptors ran out, else ``StorageFailedError``."""
    kind = StorageFullError if error.errno in _NO_SPACE else StorageFailedError
    return kind(path, f"{action} failed: {error.strerror}")


def sync_error(error: OSError, path: Path) -> StorageFailedError:
    """Translate the ``OSError`` of a failed sync. This is always fatal, even if the cause was a full disk."""
    return StorageFailedError(path, f"syncing failed: {error.strerror}")
