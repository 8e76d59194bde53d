"""Receive the on-disk task values of a leader's snapshot, and store them in this node's own value files.

The leader sends each chunk of the snapshot, followed by the values that the chunk refers to (see ``outgoing``).

The leader's value references are used only for each value's length and CRC. They are all replaced by local references,
so a peer cannot make a task point to an arbitrary location on this node's disk.
"""

from collections.abc import Generator
from typing import Final

from raftq_cluster.backends.raft.snapshots.recovery import read_snapshot_meta
from raftq_cluster.backends.raft.storage.records import MAX_ENTRY_BYTES
from raftq_cluster.backends.raft.storage.value_files import ValueBatch, ValueFiles
from raftq_cluster.backends.values import references
from raftq_cluster.codec.checks import check_snapshot
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.formats import Formats
from raftq_cluster.core.snapshots.loader import MALFORMED
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.tables.task_logs import describe_value

_MAX_VALUE_BYTES: Final = MAX_ENTRY_BYTES


class IncomingValues:
    """Writes the task values that arrive with a snapshot to this node's value files.

    Implements ``storage.snapshots.Attachments``. All methods block.
    """

    def __init__(self, files: ValueFiles, formats: Formats) -> None:
        self._files = files
        self._formats = formats
        self._batch: ValueBatch | None = None
        self.sizes: dict[int, int] = {}
        """The sizes of the files that have been written, by file number."""

    def rewrite(self, config: bytes, chunk: bytes) -> Generator[int, bytes, bytes]:
        """Check a snapshot chunk, and store the task values that follow it in the stream.

        Yields the length of each value, and expects to be sent that many bytes. Returns the chunk with its references
        changed to point to this node's value files.

        Raises:
            CodecError: a record is malformed, or a value is damaged.
        """
        codec = self._formats[read_snapshot_meta(config, self._formats)[1]]
        records = codec.decode_local_chunk(chunk)
        try:
            wanted = references.in_records(records)
        except MALFORMED:
            wanted = []  # ``check_snapshot`` below raises a precise error
        # Validate the records now, because a malformed one could later crash this node's state machine.
        # ``check_snapshot`` does not accept references to values on disk, so give it a copy of the records without
        # them. A reference in a field where none is allowed stays in the copy, and is rejected.
        check_snapshot(
            references.replace_in_records(records, references.omit) if wanted else records
        )
        own: dict[Stored, Stored] = {}
        for id_, theirs in wanted:
            if type(id_) is not str or len(theirs) > _MAX_VALUE_BYTES:
                raise CodecError("a reference to a value is malformed")
            own[theirs] = self._add(id_, (yield len(theirs)))
            if own[theirs].location().crc != theirs.location().crc:
                raise CodecError(f"{describe_value(id_)!a} is damaged")
        if not wanted:
            return chunk
        return codec.encode_local_chunk(references.replace_in_records(records, own.__getitem__))

    def _add(self, id_: str, value: bytes) -> Stored:
        batch = self._batch = self._batch or self._files.begin()
        stored = batch.add(id_, value)
        if batch.is_full:
            self.flush()
        return stored

    def flush(self) -> None:
        """Make all values so far durable."""
        batch, self._batch = self._batch, None
        if batch is not None:
            self._files.write(batch)
            self.sizes[batch.number] = batch.size

    def discard(self) -> None:
        """Delete the value files written so far, because the snapshot has been abandoned."""
        if self.sizes:
            self._files.delete(self.sizes)
            self.sizes = {}
