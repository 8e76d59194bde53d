"""Count the tasks and bytes of each prefix, for the storage quotas (``service.storage_quotas``).

The counts are derived from the tasks, so they are in no snapshot.
"""

from typing import NamedTuple


class Usage:
    """The tasks in all queues of one prefix. ``size_bytes`` is their part of ``State.value_bytes``."""

    __slots__ = ("size_bytes", "tasks")

    def __init__(self) -> None:
        self.tasks = 0
        self.size_bytes = 0


class Amount(NamedTuple):
    """What a prefix stores, or what an operation adds to that."""

    tasks: int = 0
    size_bytes: int = 0  # of tasks and docs, with the estimated overhead of each
    settings: int = 0  # patterns

    def plus(self, other: "Amount", sign: int = 1) -> "Amount":
        """Return the sum of two amounts; with a ``sign`` of -1, their difference."""
        return Amount(
            self.tasks + sign * other.tasks,
            self.size_bytes + sign * other.size_bytes,
            self.settings + sign * other.settings,
        )


class Growth(NamedTuple):
    """How an operation would make one prefix grow."""

    prefix: str
    stored: (
        Amount  # before the operation; ``settings`` is counted only if the operation adds a pattern
    )
    added: Amount
    free_settings: int = 0  # how many more patterns the store can take; likewise
