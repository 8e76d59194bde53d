"""The interface between the history's SQL and the databases that run it.

The SQL exists once, in ``search`` and ``store``. Their functions are *SQL generators*: they yield statements
and are sent the resulting rows. A database runs a whole generator, so SQLite needs one switch to its thread
and not one for each statement. The SQL is PostgreSQL's and SQLite's common subset, with ``?`` for
parameters, the schema raftq for tables, and ``LIKE`` for a match that ignores the case of ASCII letters.
"""

from collections.abc import Generator, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar

T = TypeVar("T")
SqlGenerator: TypeAlias = Generator[tuple[str, Sequence[Any]], Sequence[Any], T]


class Database(Protocol):
    """Has the tables of the history. If it fails, a method raises ``BackendError``."""

    @property
    def used_bytes(self) -> int:
        """The disk space or memory that the rows took after this node's last write."""
        ...

    async def read(self, generator: SqlGenerator[T]) -> T:
        """Run a generator that changes nothing, and return its result."""
        ...

    async def write(self, generator: SqlGenerator[T]) -> T:
        """Run a generator in a transaction.

        No other write runs at the same time, on any node that shares the tables.
        """
        ...

    async def compact(self) -> None:
        """Give the space of deleted rows back to the file system."""
        ...

    async def purge(self) -> None:
        """Overwrite what is left of deleted rows on the disk, as far as the database allows. This reads all of it."""
        ...

    async def close(self) -> None:
        """Close the connections."""
        ...
