"""Count the tasks and bytes of each prefix, for the storage quotas (``handlers/ceilings``).

The counts are derived from the tasks, so they are in no snapshot.
"""


class Usage:
    """The number of tasks in all queues of one prefix, and the size of their data."""

    __slots__ = ("size_bytes", "tasks")

    def __init__(self) -> None:
        self.tasks = 0
        self.size_bytes = 0
