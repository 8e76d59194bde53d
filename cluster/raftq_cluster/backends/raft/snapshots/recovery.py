"""Load the newest snapshot of a data directory. The engine then applies the log entries after it.

An empty directory gets a first snapshot of log index 0, with an empty state and the first member list. So the first
start works like any other. Data that cannot be read aborts the start with a one-line error message.
"""

from collections.abc import Iterator
from typing import NamedTuple

from raftq_cluster.backends.raft import log_entries
from raftq_cluster.backends.raft.consensus.configuration import Configuration
from raftq_cluster.backends.raft.log_entries import (
    FormatTooNewError,
    Member,
    decode_members,
    decode_snapshot_meta,
    encode_snapshot_meta,
)
from raftq_cluster.backends.raft.proposals.applier import Applier
from raftq_cluster.backends.raft.storage.errors import CorruptError
from raftq_cluster.backends.raft.storage.snapshots import SnapshotReader
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.backends.raft.storage.value_inventory import Usage, ValueInventory
from raftq_cluster.backends.start_progress import StartProgress
from raftq_cluster.backends.values import references
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.formats import FORMATS, Format, Formats
from raftq_cluster.codec.snapshots import encode_chunk
from raftq_cluster.config import StartError
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.restore import SnapshotVersionError, restore
from raftq_cluster.core.rules import FIRST
from raftq_cluster.core.snapshots.loader import MALFORMED
from raftq_cluster.core.snapshots.snapshot import Record
from raftq_cluster.core.state import MachineError
from raftq_cluster.process_memory import freeze_large_state, gc_paused


class RecoveredState(NamedTuple):
    """The loaded state, the size of its snapshot, and the current members."""

    applier: Applier
    snapshot_bytes: int
    members: tuple[Member, ...]  # from the last ``CONFIG`` entry, committed or not


def recover(
    store: Store,
    first_members: tuple[Member, ...],
    formats: Formats = FORMATS,
    progress: StartProgress | None = None,
) -> RecoveredState:
    """Load the newest snapshot. Blocks; may run in another thread.

    Raises:
        StartError: the snapshot or a config entry cannot be read, or the log has entries but there is no snapshot.
        StorageError: the disk has failed, or bytes on it are damaged.
    """
    reader = store.snapshots.latest()
    if reader is None:
        if store.wal.memory.last_index:
            raise StartError("the data directory has a log, but the snapshot before it is gone")
        _write_first_snapshot(store, first_members)
        reader = store.snapshots.latest()
        assert reader is not None
    try:
        usage = Usage(reader.info.index, store.values.numbers())
        applier = load_snapshot(reader, formats, usage, progress)
        _list_value_files(store, usage)
        _pin_config_entries(store)
        members = _current_members(store, applier)
        _check_formats(store, applier)
    except FormatTooNewError as error:
        raise StartError(str(error)) from error
    except SnapshotVersionError as error:
        raise StartError(
            f"the state up to entry {reader.info.index} cannot be read: {error}"
        ) from error
    except (CodecError, MachineError) as error:
        raise StartError(
            f"the state up to entry {reader.info.index}, or the log after it, is not valid: {error}"
        ) from error
    finally:
        reader.close()
    return RecoveredState(applier, reader.size, members)


def _write_first_snapshot(store: Store, members: tuple[Member, ...]) -> None:
    # Use the oldest log format, so that nodes of all versions write the same first snapshot. The first leader then logs
    # an entry that upgrades the format.
    writer = store.snapshots.begin(0, 0, encode_snapshot_meta(members, FIRST))
    for records in Machine().snapshot():
        writer.write(encode_chunk(records))
    writer.finish()


def _list_value_files(store: Store, usage: Usage) -> None:
    """Fill the inventory of value files.

    Files that the snapshot does not reference are marked for deletion. That is safe, because replaying the log restores
    any of their values that are still needed.
    """
    if missing := usage.bytes_by_file.keys() - usage.older_files:
        reason = "the file is gone, although the snapshot names values in it"
        raise CorruptError(store.values.path(min(missing)), 0, reason)
    store.inventory = ValueInventory()
    for number in usage.older_files:
        store.inventory.add(number, store.values.size(number))
    store.inventory.end_snapshot(usage)


def read_records(
    reader: SnapshotReader, codec: Format, usage: Usage, progress: StartProgress | None = None
) -> Iterator[list[Record]]:
    """Yield the records of a local snapshot, chunk by chunk. Record in ``usage`` which value files they refer to.

    Raises:
        CodecError: a chunk is malformed.
    """
    read_bytes = 0
    for chunk in reader.chunks():
        read_bytes += len(chunk)
        if progress is not None:
            progress.note_loaded(read_bytes, reader.size)
        records = codec.decode_local_chunk(chunk)
        try:
            usage.add(references.in_records(records))
        except MALFORMED as error:
            raise CodecError("a record is malformed") from error
        yield records


def load_snapshot(
    reader: SnapshotReader, formats: Formats, usage: Usage, progress: StartProgress | None = None
) -> Applier:
    """Load the state from a local snapshot, and record in ``usage`` which value files it uses. Does blocking I/O."""
    members, log_format = read_snapshot_meta(reader.config, formats)
    with gc_paused():
        machine = restore(read_records(reader, formats[log_format], usage, progress), log_format)
        freeze_large_state(len(machine.tasks))
    return Applier(machine, reader.info.index, members, formats)


def read_snapshot_meta(meta: bytes, formats: Formats) -> tuple[tuple[Member, ...], int]:
    """Return the members and the log format of a snapshot, after checking that this version can read the format.

    Raises:
        CodecError: the metadata is malformed.
        FormatTooNewError: the snapshot is in a format of a later version.
    """
    members, log_format = decode_snapshot_meta(meta)
    if log_format not in formats:
        raise FormatTooNewError(log_format, max(formats))
    return members, log_format


def _pin_config_entries(store: Store) -> None:
    """Keep ``CONFIG`` and ``FORMAT`` entries in memory, because they are needed before they are applied."""
    log = store.wal.memory
    for index in range(log.first_index, log.last_index + 1):
        if log.kind_at(index) in {log_entries.CONFIG, log_entries.FORMAT}:
            store.wal.pin(index)


def _check_formats(store: Store, applier: Applier) -> None:
    """Refuse a log that switches to an unknown format, so that the start fails before the engine is built."""
    max_format = max(applier.formats)
    log = store.wal.memory
    for index in range(applier.index + 1, log.last_index + 1):
        if log.kind_at(index) == log_entries.FORMAT:
            log_format = log_entries.decode_format(log.entry(index)[1])
            if log_format > max_format:
                raise FormatTooNewError(log_format, max_format)


def _current_members(store: Store, applier: Applier) -> tuple[Member, ...]:
    """Return the last member list, from the log or else from the snapshot, without the banned nodes."""
    wal = store.wal
    for index in range(wal.memory.last_index, applier.index, -1):
        if wal.memory.kind_at(index) == log_entries.CONFIG:
            _, command = wal.memory.entry(index)
            return Configuration.of(decode_members(command[1:]), index).members
    return Configuration.of(applier.members, applier.index).members
