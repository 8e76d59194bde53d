"""Count the tasks and bytes of each prefix, for the storage quotas (``handlers/guards/ceilings``).

The counts are derived from the tasks, so snapshots do not store them.
"""


class Usage:
    """The number of tasks in all queues of one prefix, and the size of their data."""

    __slots__ = ("error_bytes", "size_bytes", "tasks")

    def __init__(self) -> None:
        self.tasks = 0
        self.size_bytes = 0
        self.error_bytes = 0  # the part of ``size_bytes`` that is error texts
