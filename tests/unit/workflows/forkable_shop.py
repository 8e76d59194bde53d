"""An app with a workflow that the tests fail, requeue and fork."""

import raftq


class Shop:
    """Steps that log their idempotency keys, and fail while their names are in ``broken``."""

    def __init__(self):
        self.broken, self.calls = set(), []

    def call(self, name: str) -> str:
        self.calls.append((name, raftq.current_step().key))
        if name in self.broken:
            raise OSError(name)
        return name

    def undo(self, name: str) -> None:
        self.call(f"undo {name}")

    @property
    def names(self):
        return [name for name, _ in self.calls]


def run(jobs, handle):
    jobs.advance("1s")
    return handle
