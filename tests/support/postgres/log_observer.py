"""Follow the table ``log`` without a node, and lose its last commits as a failover does.

The observer knows operations by name: an insert by its task's id, and a claim by its claimant. Call ``update`` before
a node commits a snapshot, so that no entry is compacted unseen.
"""

from collections import defaultdict
from collections.abc import Iterator
from random import Random
from typing import Any, Final

import psycopg

from raftq_cluster.backends.postgres.log_connection import OPERATIONS, TASKS, Row
from raftq_cluster.backends.postgres.log_rows import decode_row
from raftq_cluster.backends.postgres.schema import in_schema
from raftq_cluster.core import operations as op

_ROWS: Final = "SELECT index, id, at, epoch, kind, format, entry FROM raftq.log WHERE index > %s ORDER BY index"


class LogObserver:
    """What the log of a schema has, and what it once had."""

    def __init__(self, connection: psycopg.Connection[Any], schema: str) -> None:
        self._connection = connection
        self._schema = schema
        self._entries: list[list[op.Operation]] = []  # from index 1 on
        # The ids of the tasks after each entry and after each loss, in the order of time.
        self.states: list[frozenset[str]] = [frozenset()]
        self.indexes: dict[str, set[int]] = defaultdict(set)  # where each name was ever logged
        self.lost: set[str] = set()  # the names in lost entries

    def execute(self, sql: str, *values: Any) -> psycopg.Cursor[Any]:
        """Run a statement, in which ``raftq.`` stands for the schema."""
        return self._connection.execute(in_schema(sql, self._schema).encode(), values or None)

    def update(self) -> None:
        """Read the new entries."""
        for row in map(Row._make, self.execute(_ROWS, len(self._entries))):
            assert row.log_index == len(self._entries) + 1
            segments = decode_row(row)[1] if row.kind in {OPERATIONS, TASKS} else []
            self._entries.append(operations := [each for segment in segments for each in segment])
            self.states.append(_state_after(self.states[-1], operations))
            for name in _names(operations):
                self.indexes[name].add(row.log_index)

    def names(self) -> list[str]:
        """Return the names in all entries that are not lost, with repetitions."""
        return [name for operations in self._entries for name in _names(operations)]

    def lose_commits(self, random: Random) -> None:
        """Delete up to four of the last entries that the snapshot does not cover, and perhaps change the server."""
        with self._connection.transaction():
            self.execute("SELECT FROM raftq.lock FOR UPDATE; LOCK raftq.log IN EXCLUSIVE MODE")
            self.update()
            ((covered,),) = self.execute("SELECT coalesce(max(index), 1) FROM raftq.snapshot")
            kept = max(covered, len(self._entries) - random.randint(1, 4))
            self.execute("DELETE FROM raftq.log WHERE index > %s", kept)
            self.execute("DELETE FROM raftq.value WHERE index > %s", kept)
            if random.random() < 0.5:
                self.execute("UPDATE raftq.log SET server = 'old ' || server")
        self.lost.update(name for operations in self._entries[kept:] for name in _names(operations))
        del self._entries[kept:]
        operations = [each for entry in self._entries for each in entry]
        self.states.append(_state_after(frozenset(), operations))


def _names(operations: list[op.Operation]) -> Iterator[str]:
    for operation in operations:
        if isinstance(operation, op.Claim):
            yield operation.claimant
        elif isinstance(operation, op.Modify | op.InsertCommitted):
            yield from (insert.id for insert in operation.inserts)


def _state_after(before: frozenset[str], operations: list[op.Operation]) -> frozenset[str]:
    """Return the ids of the tasks. A modification must either insert or delete, because this ignores refusals."""
    ids = set(before)
    for operation in operations:
        if isinstance(operation, op.Modify | op.InsertCommitted):
            ids.update(insert.id for insert in operation.inserts)
        if isinstance(operation, op.Modify):
            ids.difference_update(delete.id for delete in operation.deletes)
    return frozenset(ids)
