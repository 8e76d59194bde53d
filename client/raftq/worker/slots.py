"""Keep a worker's runs, one for each claimed task (see ``execution``), and let ``concurrency`` of them run at once.

The worker claims the next task while it still commits the last result. So a run may have to wait for another's slot.
The runs of a batch share one slot.
"""

import asyncio
from collections import deque

from raftq.model.tasks import Task
from raftq.worker.batches import BatchCall
from raftq.worker.execution import SharedCall, TaskRun, WorkerServices


class Slots:
    """The runs of one worker."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self.runs: set[TaskRun] = set()
        self._batches: dict[SharedCall, int] = {}  # how many of them each batch has
        self._sharing = 0  # the runs of these batches beyond one for each
        self._not_started: deque[list[TaskRun]] = deque()  # the runs that wait for a slot, by slot
        self._change: asyncio.Event | None = None  # exists while somebody waits for a change

    def add(self, services: WorkerServices, tasks: list[Task]) -> list[TaskRun]:
        """Create a run for each claimed task, and start as many as there are free slots.

        Return the suspects among them, which the caller has to start or release (see ``isolation``).
        """
        claimed_s = services.clock.monotonic()
        suspects = []
        number = 0  # of the batch that the last task has joined
        for task in tasks:
            run = TaskRun(services, task, claimed_s)
            self.runs.add(run)
            is_suspect = task.expired_leases > 0 and run.is_suspect()
            if task.batch and task.batch == number and not is_suspect:
                self._add_to_batch(run, self._not_started[-1])
                continue
            if (config := services.config(task.queue)).takes_batches:
                run.batch = batch = BatchCall(services, config)
                self._batches[batch] = 1
            if is_suspect:
                suspects.append(run)
            else:
                self._not_started.append([run])
                number = task.batch
        self._begin_runs()
        return suspects

    def _add_to_batch(self, run: TaskRun, members: list[TaskRun]) -> None:
        run.batch = batch = members[0].batch
        assert batch is not None
        members.append(run)
        self._batches[batch] += 1
        self._sharing += 1

    def remove(self, run: TaskRun) -> None:
        """Give the slot of a run that has ended to the next one."""
        if (batch := run.batch) is not None and run in self.runs:
            others = self._batches.pop(batch) - 1
            if others:
                self._batches[batch] = others
                self._sharing -= 1
        self.runs.discard(run)
        self._begin_runs()
        self.notify()

    def capacity(self) -> int:
        """Return how many tasks or batches to claim: one for each slot that is free, or whose runs are committing."""
        busy = [run for run in self.runs if not run.allows_next_claim]
        if self._sharing:
            return self._concurrency - len(
                {run if run.batch is None else run.batch for run in busy}
            )
        return self._concurrency - len(busy)

    def are_all_started(self) -> bool:
        """Return whether no run waits for a slot."""
        return not self._not_started

    def release_unstarted(self) -> None:
        """Release the tasks that wait for a slot, because the worker stops."""
        while self._not_started:
            for run in self._not_started.popleft():
                run.release_unstarted()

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
        waiting = self._not_started
        while waiting and len(self.runs) - self._sharing - len(waiting) < self._concurrency:
            for run in waiting.popleft():
                run.begin()
