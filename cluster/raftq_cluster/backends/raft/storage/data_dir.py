"""The data directory: to which node it belongs, which format it has, and the lock that keeps a second process out.

A new directory gets a random id before the node contacts any other node. The cluster's id is added when the node
becomes a member. This module does not interpret the subdirectories or the member list.
"""

import base64
import re
import tomllib
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    DivergedError,
    RolledBackDirError,
    UnsupportedFormatError,
    WrongOwnerError,
)
from raftq_cluster.backends.raft.storage.files import Files, Lock, write_atomically

FORMAT: Final = 3
"""Format of the directory. Increment it when an older version could not read, or would misread, the new files."""
IDENTITY_NAME: Final = "node.toml"
LOCK_NAME: Final = "lock"
# A node writes one of these files when its data is found to be unusable, and refuses to start while the file exists.
DIVERGED_REPORT_NAME: Final = "diverged.txt"
OLDER_COPY_REPORT_NAME: Final = "older_copy.txt"
# The subdirectories of a forced recovery in place (``commands/directory_swap``): the new files while they are written
# and while they are moved, and the old files.
STAGING_NAME: Final = "recovery-staging"
ARRIVING_NAME: Final = "recovery-arriving"
BEFORE_PREFIX: Final = "before-"
# The size limit of the identity file. The file contains a member list, and this is five times the largest such list.
MAX_IDENTITY_BYTES: Final = 64 << 10

_TEMPORARY_NAME: Final = f"{IDENTITY_NAME}.new"
# A directory without an identity file counts as new only if it contains nothing but these names. The list includes
# "cluster-secret" because that file is stored here if the user has no home directory.
_ALLOWED_WITHOUT_IDENTITY: Final = frozenset(
    {LOCK_NAME, _TEMPORARY_NAME, "lost+found", "cluster-secret"}
)
_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")
_DATA_DIR_ID: Final = re.compile(r"[0-9a-f]{16}")
_LEFTOVER: Final = re.compile(rf"{STAGING_NAME}|{BEFORE_PREFIX}[0-9a-f]{{16}}\..+")
_FORMAT_LINE: Final = re.compile(rb"^format = ([0-9]{1,9})$", re.MULTILINE)
# The identity file must match this before it is parsed, because arbitrary TOML could take very long to parse. It allows
# only the kinds of lines that ``_render`` writes.
_LINES: Final = re.compile(rb'(?:#[^\n]*\n|[a-z0-9_]{1,32} = (?:"[^"\n]*"|[0-9]{1,20})\n){1,64}')


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeIdentity:
    """The node and the cluster to which a directory belongs. Ids have 1 to 64 characters of ``A-Z a-z 0-9 . _ -``."""

    cluster_id: str  # "" while the node is still forming or joining a cluster
    node_id: str
    data_dir_id: str = ""  # 16 hexadecimal digits that no other directory has
    first_members: bytes = b""  # the member list that the node started with, packed
    first_index: int = 0  # the log index of the entry that contains ``first_members``

    def __post_init__(self) -> None:
        ids = (self.cluster_id, self.node_id) if self.cluster_id else (self.node_id,)
        for name in ids:
            if not _ID.fullmatch(name):
                raise ValueError(f"{name!r} is not an id: 1 to 64 letters, digits, '.', '_' or '-'")
        if self.data_dir_id and not _DATA_DIR_ID.fullmatch(self.data_dir_id):
            raise ValueError(
                f"{self.data_dir_id!r} is not the id of a data directory: 16 hexadecimal digits"
            )

    @property
    def is_formed(self) -> bool:
        """Whether the node is a member of a cluster."""
        return bool(self.cluster_id)

    @property
    def seed(self) -> bytes:
        """The bytes that seed the checksums of this node's files."""
        return f"{self.cluster_id}/{self.node_id}".encode()


class DataDir:
    """A data directory that this process has locked. Made by ``open``."""

    def __init__(self, files: Files, path: Path, lock: Lock, identity: NodeIdentity | None) -> None:
        self.files = files
        self.path = path
        self.identity = identity
        """The node and cluster that own the directory; None for a new directory."""
        self._lock = lock

    @classmethod
    def open(cls, files: Files, path: Path, *, despite_report: bool = False) -> "DataDir":
        """Lock the directory and read its identity.

        The directory is created if necessary, and made accessible only to the user who owns it.
        ``despite_report`` also opens a directory that is marked as unusable, so that its tasks can be exported.

        Raises:
            LockedError: another running node uses it.
            WrongOwnerError: it has unknown files and no identity file, so it is not a data directory.
            UnsupportedFormatError: the identity file has a format version other than ``FORMAT``.
            DivergedError: its node stopped because its state differed from that of the other members.
            RolledBackDirError: other nodes found that it is out of date, such as a restored backup.
            CorruptError: the identity is damaged.
            StorageFailedError: a file operation has failed.
        """
        # Check the contents before locking, so that no lock file is left in a directory that is not raftq's.
        _check_names(files, path)
        files.make_directory(path)
        lock = files.lock(path / LOCK_NAME)
        try:
            identity = read_identity(files, path)
            if not despite_report:
                _check_no_report(files, path)
        except BaseException:
            lock.release()
            raise
        return cls(files, path, lock, identity)

    def save_identity(self, identity: NodeIdentity) -> None:
        """Store the directory's identity. It is durable on return.

        A new directory accepts any identity, and a node without a cluster can join one. No other change is allowed.

        Raises:
            WrongOwnerError: the directory belongs to another node or another cluster.
            StorageFullError: there is no space; nothing has changed.
            StorageFailedError: the disk has failed.
        """
        stored = self.identity
        if stored is not None and not _can_become(stored, identity):
            raise WrongOwnerError(
                self.path,
                f"belongs to {_describe_owner(stored)}, not to {_describe_owner(identity)}",
            )
        if stored != identity:
            write_atomically(self.files, self.path / IDENTITY_NAME, _render(identity))
            self.identity = identity

    def mark_unusable(self, report: str, name: str = DIVERGED_REPORT_NAME) -> Path:
        """Durably write a report that prevents any node from starting on this directory, and return its path.

        Raises:
            StorageError: the report could not be written.
        """
        write_atomically(self.files, self.path / name, report.encode())
        return self.path / name

    def free_bytes(self) -> int:
        """Return the free disk space in bytes.

        Raises:
            StorageFailedError: the directory was deleted, moved, or hidden by a mount. Its open files can still be
                written, but a restart will not find them.
        """
        return self.files.free_bytes(self.path / LOCK_NAME)

    def leftovers(self) -> list[str]:
        """Return the subdirectories with data that forced recoveries have left behind. Raises ``StorageError``."""
        return list(filter(_LEFTOVER.fullmatch, self.files.names(self.path)))

    def close(self) -> None:
        """Release the lock, so that another node can use the directory. Idempotent."""
        self._lock.release()


def read_identity(files: Files, path: Path) -> NodeIdentity | None:
    """Return a directory's identity without locking it; None for a new one. Raises as ``DataDir.open`` does."""
    return _read_identity(files, path) if _check_names(files, path) else None


def is_half_replaced(files: Files, path: Path) -> bool:
    """Return whether a forced recovery was interrupted while it replaced the directory's files."""
    names = files.names(path)
    return IDENTITY_NAME not in names and (STAGING_NAME in names or ARRIVING_NAME in names)


def _check_names(files: Files, path: Path) -> bool:
    """Return whether the directory has an identity file. Raise if it has none but contains unknown files."""
    names = files.names(path)
    if IDENTITY_NAME in names:
        return True
    if is_half_replaced(files, path):
        raise WrongOwnerError(
            path,
            "raftqd force-new-cluster was interrupted: run it again, without NEW_DIR, to finish",
        )
    # Ignore hidden names, because even a new volume may have some, such as .snapshot.
    unknown_names = [
        name for name in names if name not in _ALLOWED_WITHOUT_IDENTITY and name[0] != "."
    ]
    if unknown_names:
        raise WrongOwnerError(
            path, f"holds {unknown_names[0]!r} but no {IDENTITY_NAME}: no data directory"
        )
    return False


def _check_no_report(files: Files, path: Path) -> None:
    names = files.names(path)
    if DIVERGED_REPORT_NAME in names:
        raise DivergedError(path / DIVERGED_REPORT_NAME)
    if OLDER_COPY_REPORT_NAME in names:
        raise RolledBackDirError(path / OLDER_COPY_REPORT_NAME)


def _can_become(old: NodeIdentity, new: NodeIdentity) -> bool:
    is_same_node = (old.node_id, old.data_dir_id) == (new.node_id, new.data_dir_id)
    return is_same_node and (not old.is_formed or old == new)


def _describe_owner(identity: NodeIdentity) -> str:
    cluster = f" of cluster {identity.cluster_id}" if identity.is_formed else ""
    return f"node {identity.node_id}{cluster}"


def _render(identity: NodeIdentity) -> bytes:
    packed = base64.b64encode(identity.first_members).decode()
    fields = (
        f"# raftq data directory; never edit or copy\nformat = {FORMAT}\n"
        f'cluster_id = "{identity.cluster_id}"\nnode_id = "{identity.node_id}"\n'
        f'data_dir_id = "{identity.data_dir_id}"\n'
        f'first_members = "{packed}"\nfirst_index = {identity.first_index}\n'
    )
    return f"{fields}crc32 = {zlib.crc32(fields.encode())}\n".encode()


def _check_format(data: bytes, path: Path) -> None:
    """Raise if the identity file's format is not ``FORMAT``, or if parsing it as TOML could take very long."""
    match = _FORMAT_LINE.search(data)
    if match is not None and int(match[1]) != FORMAT:
        raise UnsupportedFormatError(
            path, f"has format {int(match[1])}, this node uses format {FORMAT}"
        )
    if match is None or not _LINES.fullmatch(data):
        raise CorruptError(path, 0, "the identity cannot be read")


def _read_identity(files: Files, directory: Path) -> NodeIdentity:
    path = directory / IDENTITY_NAME
    file = files.open(path)
    try:
        data = file.read(MAX_IDENTITY_BYTES, 0)
    finally:
        file.close()
    _check_format(data, path)
    try:
        document = tomllib.loads(data.decode())
        identity = NodeIdentity(
            cluster_id=document["cluster_id"],
            node_id=document["node_id"],
            data_dir_id=document["data_dir_id"],
            first_members=base64.b64decode(document["first_members"]),
            first_index=document["first_index"],
        )
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptError(path, 0, "the identity cannot be read") from error
    # ``_render`` recomputes the ``crc32`` field, so this comparison also verifies the checksum.
    if data != _render(identity):
        raise CorruptError(path, 0, "the identity is damaged")
    return identity
