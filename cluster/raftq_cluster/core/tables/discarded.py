"""Free the tables of a discarded state in small steps, so that no log entry takes long to apply."""

from collections.abc import Callable, Iterator, MutableMapping, Sequence
from typing import Any, Final

from raftq_cluster.core.tables.queue import Queue

MAX_FREED: Final = 1_000  # items that one log entry frees; this takes half a millisecond


def free_in_steps(
    tables: Sequence[MutableMapping[Any, Any]], save: Callable[[Queue], None]
) -> Iterator[None]:
    """Empty the tables, ``MAX_FREED`` items per step.

    Each queue is passed to ``save`` before it is cleared, so that a snapshot in progress can keep a copy of it.
    """
    for table in tables:
        while table:
            for _ in range(min(MAX_FREED, len(table))):
                _, item = table.popitem()
                if isinstance(item, Queue):
                    save(item)
                    item.clear()
            yield None
