"""A clock with which queues and groups record when a limit or a pause last blocked their claims."""


class LogClock:
    """A copy of ``State.now_ms`` that is 0 during a restore.

    Snapshots do not store timestamps taken from this clock. They can differ between nodes, so only queries may use
    them.
    """

    __slots__ = ("now_ms",)

    def __init__(self) -> None:
        self.now_ms = 0
