"""Compare this node's applied hash with those in the heartbeats of the other nodes. See DESIGN.md. Pure."""

from collections import deque
from typing import Final, NamedTuple
from uuid import UUID

ENTRIES_KEPT: Final = 10_000  # more entries than are logged between two heartbeats


class Applied(NamedTuple):
    """A log entry, and a node's applied hash after it."""

    log_index: int
    id: UUID
    hash: str


class HashCheck:
    """The comparisons since this node loaded the snapshot ``start``. Other nodes are identified by their sessions."""

    def __init__(self, start: Applied) -> None:
        self.own = deque([start], ENTRIES_KEPT)  # the caller appends each entry
        self.verified: dict[UUID, int | None] = {}  # the last compared index; None for a mismatch
        self.count = 0
        self._previous: dict[UUID, Applied] = {}

    def compare(self, reports: dict[UUID, Applied]) -> None:
        """Update ``verified`` from the reports of all running nodes."""
        # Compare each node's previous report too, because its latest report may always be ahead of this node.
        for session, theirs in (*self._previous.items(), *reports.items()):
            offset = theirs.log_index - self.own[0].log_index
            if 0 <= offset < len(self.own) and self.own[offset].id == theirs.id:
                self.count += 1
                self.verified[session] = theirs.log_index if self.own[offset] == theirs else None
        self.verified = {
            session: index for session, index in self.verified.items() if session in reports
        }
        self._previous = reports
