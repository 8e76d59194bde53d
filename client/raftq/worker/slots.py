"""Keep a worker's runs, one for each claimed task (see ``execution``), and let ``concurrency`` of them run at once.

The worker claims the next task while it still commits the last result. So a run may have to wait for another's slot.
"""

import asyncio
from collections import deque

from raftq.model.tasks import Task
from raftq.worker.execution import TaskRun, WorkerServices


class Slots:
    """The runs of one worker."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self.runs: set[TaskRun] = set()
        self._not_started: deque[TaskRun] = deque()  # those of them that wait for a free slot
        self._change: asyncio.Event | None = None  # exists while somebody waits for a change

    def add(self, services: WorkerServices, tasks: list[Task]) -> list[TaskRun]:
        """Create a run for each claimed task, and start as many as there are free slots.

        Return the suspects among them, which the caller has to start or release (see ``isolation``).
        """
        claimed_s = services.clock.monotonic()
        suspects = []
        for task in tasks:
            run = TaskRun(services, task, claimed_s)
            self.runs.add(run)
            if task.expired_leases and run.is_suspect():
                suspects.append(run)
            else:
                self._not_started.append(run)
        self._begin_runs()
        return suspects

    def remove(self, run: TaskRun) -> None:
        """Give the slot of a run that has ended to the next one."""
        self.runs.discard(run)
        self._begin_runs()
        self.notify()

    def capacity(self) -> int:
        """Return how many tasks to claim: one for each slot that is free, or whose run is committing."""
        return self._concurrency - len([run for run in self.runs if not run.allows_next_claim])

    def are_all_started(self) -> bool:
        """Return whether no run waits for a slot."""
        return not self._not_started

    def release_unstarted(self) -> None:
        """Release the tasks that wait for a slot, because the worker stops."""
        while self._not_started:
            self._not_started.popleft().release_unstarted()

    def abandon(self) -> None:
        """End all runs without a commit."""
        self._not_started.clear()
        for run in list(self.runs):
            run.abandon()

    def notify(self) -> None:
        """Wake those that wait for a change: a run is committing, has finished, or has a handler that does not stop."""
        if self._change is not None:
            self._change.set()
            self._change = None

    async def wait_for_change(self) -> None:
        """Wait for the next ``notify``."""
        if self._change is None:
            self._change = asyncio.Event()
        await self._change.wait()

    def _begin_runs(self) -> None:
        while self._not_started and len(self.runs) - len(self._not_started) < self._concurrency:
            self._not_started.popleft().begin()
