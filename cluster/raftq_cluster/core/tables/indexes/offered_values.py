"""Track the large in-memory values that the backend may move to disk.

This table differs between nodes, and snapshots do not contain it.
"""

from collections import deque
from typing import Final, TypeAlias

from raftq_cluster.core.field_types import side_values_of, with_fields
from raftq_cluster.core.stored_value import Value
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_logs import Chunk


class SideValue:
    """A handle for a task's job header or result, so that the backend can treat it like a task's value."""

    __slots__ = ("name", "task")

    def __init__(self, task: Task, name: str) -> None:
        self.task = task
        self.name = name

    @property
    def id(self) -> str:
        return side_value_id(self.task.id, self.name)

    @property
    def value(self) -> Value:
        return dict(side_values_of(self.task.shared.optional)).get(self.name, b"")

    @value.setter
    def value(self, value: Value) -> None:
        # Changing ``shared`` in place is safe, because a task with a job header or result has a ``SharedFields`` of its
        # own.
        shared = self.task.shared
        shared.optional = with_fields(shared.optional, **{self.name: value})


def side_value_id(task_id: str, name: str) -> str:
    """Return the id of a job's header or result, as used in value files and in requests to other nodes."""
    return f"{task_id} {name}"


Holder: TypeAlias = Task | Chunk | SideValue
"""An object whose value can be moved to disk. It has an ``id`` and a ``value``."""

# Values smaller than ``OfferedValues.min_bytes`` stay in memory. Setting it to this size keeps all values in memory.
NEVER: Final = 2**40
# Each value counts as this many extra bytes, so that a limit on ``size_bytes`` also bounds the number of values.
OFFER_BYTES: Final = 64


class OfferedValues:
    """The values that may be moved to disk, with their owners, oldest first.

    An entry can be stale: its owner may have been deleted or have a new value.
    """

    __slots__ = ("_offers", "min_bytes", "size_bytes")

    def __init__(self, min_bytes: int = NEVER) -> None:
        self.min_bytes = min_bytes  # smaller values always stay in memory
        self.size_bytes = 0
        self._offers: deque[tuple[Holder, bytes]] = deque()

    def add(self, holder: Holder, value: bytes) -> None:
        self._offers.append((holder, value))
        self.size_bytes += len(value) + OFFER_BYTES

    def take_oldest(self) -> tuple[Holder, bytes]:
        offer = self._offers.popleft()
        self.size_bytes -= len(offer[1]) + OFFER_BYTES
        return offer

    def put_back(self, offers: list[tuple[Holder, bytes]]) -> None:
        """Undo the calls of ``take_oldest`` that returned these offers."""
        self._offers.extendleft(reversed(offers))
        self.size_bytes += sum([len(value) + OFFER_BYTES for _, value in offers])
