"""A clock with which queues and groups record when a limit or a pause last blocked their claims."""


class LogClock:
    """The current log time, copied from ``State.now_ms``. While a snapshot is being restored, it is 0.

    Snapshots do not store timestamps taken from this clock, so those timestamps can differ between nodes. Use them only
    to answer queries.
    """

    __slots__ = ("now_ms",)

    def __init__(self) -> None:
        self.now_ms = 0
