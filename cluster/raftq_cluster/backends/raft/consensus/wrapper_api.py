"""What the Raft wrapper needs from its owner: a log, callbacks and timeouts.

The Raft wrapper (``wrapper``) runs elections and timers. Its owner is ``consensus.Consensus``.
"""

from typing import Final, NamedTuple, Protocol

from raftq_cluster.backends.raft.storage.memory_log import MemoryLog

FOLLOWER: Final = "follower"
CANDIDATE: Final = "candidate"
LEADER: Final = "leader"


class Log(Protocol):
    """The log and the vote, as the Raft wrapper reads and writes them. Writes are not durable when a method returns."""

    @property
    def memory(self) -> MemoryLog:
        """The entries, for reading only. Change them with the methods below."""
        ...

    @property
    def durable_index(self) -> int:
        """Index up to which the log is known to be on disk."""
        ...

    @property
    def term(self) -> int:
        """The current term."""
        ...

    @property
    def voted_for(self) -> str | None:
        """The node that got this node's vote in the current term, if any."""
        ...

    @property
    def vote_is_durable(self) -> bool:
        """Whether the current term and vote are on disk."""
        ...

    def reserve(self, data_bytes: int, entries: int) -> None:
        """Reserve disk space for one truncation and for ``entries`` entries of ``data_bytes`` bytes in total.

        A truncation needs space because it is appended to the log's file as a record.

        Raises:
            StorageFullError: there is not enough space; nothing has changed.
        """
        ...

    def append(self, term: int, command: bytes) -> int:
        """Append an entry and return its index."""
        ...

    def truncate_from(self, index: int) -> None:
        """Drop the entries from this index on."""
        ...

    def set_vote(self, term: int, voted_for: str | None) -> None:
        """Set the current term and this node's vote in it."""
        ...


class WrapperCallbacks(Protocol):
    """The callbacks from the wrapper to its owner. The wrapper calls them from within its own methods."""

    def may_elect(self) -> bool:
        """Return whether to campaign, now that the election timeout has expired."""
        ...

    def heartbeat(self) -> None:
        """Send each peer its missing entries, or a heartbeat if it lacks none."""
        ...

    def ask_vote(self, voter: str, term: int) -> None:
        """Request a vote. The request must not be sent before this node's term and vote are on disk."""
        ...

    def grant_vote(self, candidate: str, term: int) -> None:
        """Grant a vote, but send it only once it is on disk, so that a crash cannot lead to a second vote."""
        ...


class Timing(NamedTuple):
    """Timeouts in seconds. PySyncObj requires ``min_election_s`` to be more than three heartbeats."""

    min_election_s: float = 0.5
    max_election_s: float = 1.0
    heartbeat_s: float = 0.1
    step_down_s: float = 1.0  # a leader steps down after this long without replies from a majority
