"""The history of a run: the clients' requests and responses, which the checkers examine."""

from dataclasses import dataclass, field
from typing import Any, Final

from raftq_cluster.core.outcomes import TaskRow

# The statuses of a call. They correspond roughly to Jepsen's ok, fail and info.
DONE: Final = "done"  # the state machine has processed the request, and applied or rejected it
REFUSED: Final = "refused"  # the request has definitely had no effect
UNKNOWN: Final = "unknown"  # the request may or may not have been applied
# The ``kind`` of a call that inserts tasks with the SQL function ``raftq.insert``. Its outcome is the new task ids.
SQL_INSERT: Final = "insert"
# The prefix of a finding that is a failure of the test itself, not a violation of a guarantee.
HARNESS_ERROR: Final = "harness error: "


@dataclass(slots=True)
class Call:
    """One request of one client, including its retries. Times are on a clock that all clients share."""

    client: str
    kind: str  # claim, modify, renew, settle, configure, read
    began_ns: int
    operation: Any = None  # the operation of the last attempt
    tags: tuple[str, ...] = ()  # the unique tags of the inserted values
    ended_ns: int = 0
    status: str = UNKNOWN
    index: int = 0
    outcome: Any = None
    node: str = ""
    attempts: int = 0
    # The outcomes of later requests with the same idempotency key.
    repeats: list[Any] = field(default_factory=list)
    met_full_store: bool = False  # an attempt was refused because of the storage limit
    deletes: tuple[str, ...] = ()  # for a settle call, the ids of the tasks that it deletes


@dataclass(slots=True)
class History:
    """The history of one run. ``final_tasks`` has the tasks that a final linearizable read returned, by id."""

    calls: list[Call] = field(default_factory=list)
    final_tasks: dict[str, TaskRow] = field(default_factory=dict)
    registers: dict[str, list[tuple[int, int, Any]]] = field(default_factory=dict)
    small_queues: dict[str, list[tuple[int, int, Any]]] = field(default_factory=dict)
    clock_spread_ns: int = 0  # the largest difference between two nodes' wall clocks

    def done(self, kind: str) -> list[Call]:
        return [call for call in self.calls if call.kind == kind and call.status == DONE]
