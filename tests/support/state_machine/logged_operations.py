"""Read the operations from the Raft log of a stopped node."""

from collections.abc import Iterator
from pathlib import Path

from raftq_cluster.backends.raft.log_entries import PROPOSALS, decode_proposals
from raftq_cluster.backends.raft.storage.data_dir import DataDir
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.codec.entries import decode_entry
from raftq_cluster.core.operations import Operation


def logged_operations(directory: Path) -> list[Operation]:
    """Return the operations that remain in the log of a data directory, in order. The node must be stopped."""
    files = DiskFiles()
    data_dir = DataDir.open(files, directory)
    try:
        assert data_dir.identity is not None
        store = Store.open(files, directory, data_dir.identity.seed)
        try:
            return list(_operations(store))
        finally:
            store.close()
    finally:
        data_dir.close()


def _operations(store: Store) -> Iterator[Operation]:
    journal = store.wal
    for index in range(journal.memory.first_index, journal.memory.last_index + 1):
        _term, command = journal.memory.entry(index)
        if command[0] == PROPOSALS:
            _origins, entry = decode_proposals(command)
            for segment in decode_entry(entry).segments:
                yield from segment
