"""Run blocking jobs inline, or when a test schedules them."""

from collections import deque
from collections.abc import Callable

from raftq_cluster.backends.raft.storage.files import File
from raftq_cluster.backends.raft.storage.runners import Done, Job


class InlineRunner:
    """Runs each job when ``schedule`` calls back, by default at once. Deterministic."""

    def __init__(self, schedule: Callable[[Job], None] = lambda job: job()) -> None:
        self._schedule = schedule
        self._jobs: deque[tuple[Job, Done]] = deque()

    def submit(self, job: Job, done: Done, only_file: File | None = None) -> None:
        del only_file
        self._jobs.append((job, done))
        self._schedule(self._run)

    def _run(self) -> None:
        if not self._jobs:
            return
        job, done = self._jobs.popleft()
        try:
            job()
        except Exception as error:  # noqa: BLE001  # every error is passed to the owner
            done(error)
        else:
            done(None)

    def close(self) -> None:
        while self._jobs:
            self._jobs.popleft()[0]()
