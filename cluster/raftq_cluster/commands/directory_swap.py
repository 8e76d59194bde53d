"""Replace the contents of a data directory in place, so that an interruption at any point can be resumed.

The directory may be a mount point, so it cannot be renamed. Its entries move one by one instead:

1. The caller writes a complete data directory into the subdirectory ``STAGING_NAME``. The old files are still usable.
2. The old files move to ``before-CLUSTER``, the identity first. From then on no node starts, of any version.
3. ``STAGING_NAME`` is renamed to ``ARRIVING_NAME``. So a resumed swap knows that the files beside it are new ones.
4. The new files move up, the identity last.

Files that the node does not own, such as the cluster secret, stay where they are.
"""

import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftq_cluster.backends.raft.storage import hard_state, peer_positions, store
from raftq_cluster.backends.raft.storage.data_dir import (
    ARRIVING_NAME,
    BEFORE_PREFIX,
    IDENTITY_NAME,
    STAGING_NAME,
    NodeIdentity,
    read_identity,
)
from raftq_cluster.backends.raft.storage.errors import WrongOwnerError
from raftq_cluster.backends.raft.storage.files import Files
from raftq_cluster.history import sqlite

_DATA_NAMES: Final = (
    hard_state.HARD_STATE_NAME,
    peer_positions.FILE_NAME,
    store.WAL_DIRECTORY,
    store.SNAPSHOT_DIRECTORY,
    store.VALUE_DIRECTORY,
    sqlite.FILE_NAME.parent.name,
)


def discard_staged(directory: Path) -> None:
    """Delete what an earlier attempt has staged. Call it only while the directory has its own identity."""
    for name in (STAGING_NAME, ARRIVING_NAME):
        shutil.rmtree(directory / name, ignore_errors=True)
    for old_files in directory.glob(f"{BEFORE_PREFIX}*.*"):
        with suppress(OSError):  # only an empty one, which was made just before an interruption
            old_files.rmdir()


def old_files_of(directory: Path, new: NodeIdentity) -> Path:
    """Return the subdirectory that receives the old files."""
    return directory / f"{BEFORE_PREFIX}{new.cluster_id}"


def swap(files: Files, directory: Path) -> NodeIdentity:
    """Do or resume steps 2 to 4, and return the new identity. The caller must hold the directory's lock.

    Raises:
        StorageError: a file operation has failed. The swap can be resumed.
    """
    staging, arriving = directory / STAGING_NAME, directory / ARRIVING_NAME
    is_arriving = ARRIVING_NAME in files.names(directory)
    identity = read_identity(files, arriving if is_arriving else staging)
    if identity is None:
        raise WrongOwnerError(directory, f"has no {IDENTITY_NAME}, neither an old nor a new one")
    if not is_arriving:
        old_files = old_files_of(directory, identity)
        files.make_directory(old_files)
        _move(files, (IDENTITY_NAME, *_DATA_NAMES), directory, old_files)
        files.rename(staging, arriving)
        files.sync_directory(directory)
    _move(files, (*_DATA_NAMES, IDENTITY_NAME), arriving, directory)
    discard_staged(directory)
    return identity


def _move(files: Files, names: Sequence[str], source: Path, target: Path) -> None:
    """Move those of these entries that ``source`` has, in order. Each move is durable before the next begins."""
    present = files.names(source)
    for name in names:
        if name in present:
            files.rename(source / name, target / name)
        # Sync even so, because an interrupted run may have moved the entry without a sync.
        files.sync_directory(target)
        files.sync_directory(source)
