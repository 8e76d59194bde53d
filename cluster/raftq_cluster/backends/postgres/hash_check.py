"""Detect diverged replicas, by comparing this node's state hash with the hashes in other nodes' heartbeats.

This module does no I/O. See ``DESIGN.md``.
"""

from collections import deque
from typing import Final, NamedTuple
from uuid import UUID

# A node keeps its hashes for this many recent log entries, to compare them with the hashes in other nodes' heartbeats.
# The log grows by fewer entries than this between two heartbeats.
ENTRIES_KEPT: Final = 10_000


class Applied(NamedTuple):
    """A log entry, and a node's running hash of the effects of all entries up to that one."""

    log_index: int
    id: UUID
    hash: str


class HashCheck:
    """Compares this node's state hashes with those that other nodes report, to detect replicas that have diverged.

    ``start`` is the last entry of the snapshot that this node has loaded. Other nodes are identified by session id.
    """

    def __init__(self, start: Applied) -> None:
        # This node's hashes after its recent log entries. The backend appends one for each entry that it applies.
        self.own = deque([start], ENTRIES_KEPT)
        # The result of the latest comparison with each other node. It is the compared log index if the hashes matched,
        # and None if they differed.
        self.verified: dict[UUID, int | None] = {}
        self.count = 0
        self._previous: dict[UUID, Applied] = {}

    def compare(self, reports: dict[UUID, Applied]) -> None:
        """Compare the hashes that the running nodes report with our own, and record the results in ``verified``."""
        # A report has a node's hash after one log entry. It can be compared only once this node has applied that entry
        # too. A busy node's latest report may always be ahead of this node, so also compare ``_previous``, the reports
        # from the last call.
        for session, theirs in (*self._previous.items(), *reports.items()):
            offset = theirs.log_index - self.own[0].log_index
            if 0 <= offset < len(self.own) and self.own[offset].id == theirs.id:
                self.count += 1
                self.verified[session] = theirs.log_index if self.own[offset] == theirs else None
        self.verified = {
            session: index for session, index in self.verified.items() if session in reports
        }
        self._previous = reports
