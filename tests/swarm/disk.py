"""Keep a machine's values on an imaginary disk, as a Raft node does. Its behaviour must not depend on that."""

from typing import Any

from raftq_cluster.backends.raft.values import references
from raftq_cluster.codec.snapshots import decode_local_chunk, encode_local_chunk
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.snapshots.snapshot import TASK_KINDS
from raftq_cluster.core.stored_value import Stored


class Disk:
    """The values that an episode has written. Each has a file of its own."""

    def __init__(self) -> None:
        self._values: list[bytes] = []

    def _write(self, value: bytes) -> Stored:
        self._values.append(value)
        return Stored.at(len(self._values) - 1, 0, 0, len(value))

    def _read(self, stored: Stored) -> bytes:
        return self._values[stored.file]

    def spill(self, machine: Machine) -> None:
        """Move all offered values to disk."""
        while machine.offered.size_bytes:
            task, value = machine.offered.take_oldest()
            machine.swap_value(task, value, self._write(value))

    def take_back(self, machine: Machine) -> None:
        """Return every other file's value to memory, as when a sparse file is emptied."""
        for task in machine.tasks.values():
            if isinstance(stored := task.value, Stored) and stored.file % 2:
                machine.swap_value(task, stored, self._read(stored))

    def receive(self, records: list[Any]) -> list[Any]:
        """Return the records of a snapshot as a node has them in its file: with every other value on disk."""
        local = [
            (*record[:-1], (*record[-1][:4], self._write(record[-1][4]), *record[-1][5:]))
            if record[0] in TASK_KINDS and position % 2
            else record
            for position, record in enumerate(records)
        ]
        return decode_local_chunk(encode_local_chunk(local))

    def load(self, result: Any) -> Any:
        """Return outcomes or the result of a query with their values."""
        return references.replace_in_result(result, self._read) if self._values else result

    def load_records(self, records: list[Any]) -> list[Any]:
        return references.replace_in_records(records, self._read)

    def digest(self, machine: Machine) -> str:
        digest = machine.start_digest()
        while next(digest, True) is None or digest.unloaded:
            digest.add_loaded(self.load_records(digest.unloaded))
        return digest.result
