"""What the engine needs from its disk and from the node that starts it, and the exceptions that it raises."""

from collections.abc import Callable
from typing import Protocol

from raftq_cluster.backends.raft.consensus.wrapper_api import Log


class Disk(Log, Protocol):
    """A node's stored Raft log and election vote, with a method to sync them to disk."""

    @property
    def is_dirty(self) -> bool:
        """Whether there are unsynced writes. The engine never reads this property during a sync."""
        ...

    def begin_sync(self, done: Callable[[Exception | None], None]) -> None:
        """Sync all writes so far in another thread, then call ``done`` on the event loop.

        If ``done`` gets no error, ``Log.durable_index`` has advanced. Only one sync may run at a time.

        Raises:
            StorageFullError: the disk is full; try again later.
            StorageFailedError: the disk has failed.
        """
        ...

    def reset_to(self, index: int, term: int) -> None:
        """Empty the log and continue it after ``(index, term)``, the last entry of a durable snapshot."""
        ...


class StoppedError(Exception):
    """The engine has stopped, or cannot serve the request now. The message says why."""


class ConfigChangeRefusedError(Exception):
    """The members cannot be changed now. The message says why; nothing has changed."""


class EngineCallbacks(Protocol):
    """What the engine reports to the node that started it."""

    def applied(self) -> None:
        """The engine has applied one or more entries and delivered their outcomes to the callers."""
        ...

    def members_changed(self) -> None:
        """The current member list has changed."""
        ...

    def lost_commits(self, evidence: str) -> None:
        """The leader lacks entries that this node has committed. The node must call ``Engine.fail``."""
        ...

    def failed(self, reason: str) -> None:
        """The node must stop. Called once, after all waiting callers have their outcomes."""
        ...
