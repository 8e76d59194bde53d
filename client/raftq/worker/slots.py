"""Track a worker's claimed tasks, and let at most ``concurrency`` of them run at once.

Each claimed task has a *run* (see ``execution``), which needs one of ``concurrency`` *slots* to start. The runs of a
batch share one slot. A run may have to wait for a slot, because the worker claims the next task while it is still
committing the previous result.

A run is *stalled* while its commit waits for room in a full store or queue. Other tasks must make that room, so the run
lends its slot to them. But it still counts against its own queue, whose further tasks would only stall too.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Sequence

from raftq.model.tasks import Task
from raftq.worker.batches import BatchCall
from raftq.worker.execution import TaskRun, WorkerServices
from raftq.worker.shared_state import SharedState


class _Slot:
    """One unit of the worker's concurrency. It holds a single task's run, or the unfinished runs of a batch."""

    __slots__ = ("batch", "runs")

    def __init__(self, batch: BatchCall | None) -> None:
        self.batch = batch
        self.runs: dict[TaskRun, None] = {}


class Slots:
    """Tracks the runs (claimed tasks) of one worker, and lets ``concurrency`` tasks or batches run at once."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self.runs: dict[TaskRun, _Slot] = {}
        self._slots: set[_Slot] = set()
        # The slots that wait to start, because ``concurrency`` others are in use, or a lease needs its renewal first.
        self._not_started: deque[_Slot] = deque()
        self.stalled: dict[_Slot, str] = {}  # the slots of stalled runs, with their queues
        self._waiters: list[asyncio.Future[None]] = []  # cheaper than an event for each change
        self._shared: SharedState | None = None

    def add(self, services: WorkerServices, tasks: list[Task], sent_s: float) -> list[TaskRun]:
        """Create a run for each claimed task, and start as many as there are free slots.

        ``sent_s`` is the monotonic time at which the claim was sent.

        Return the suspects: the runs whose tasks may have crashed earlier workers. Suspects are not started here. The
        caller must either run each suspect alone, or release it.
        """
        self._shared = services.shared
        now_s, now_ms = services.clock.monotonic(), services.clock.time_ms()
        suspects = []
        batches: dict[tuple[str, int], _Slot] = {}  # keyed by queue and batch number
        for task in tasks:
            # If this process was paused, the reply is old. Only the wall clock can tell that from a long wait for the
            # task. It may differ from the cluster's time, so it counts only within the duration of the claim.
            age_s = max(0, now_ms - task.modified) / 1_000
            run = TaskRun(services, task, claimed_s=max(sent_s, now_s - age_s))
            if task.expired_leases > 0 and run.is_suspect():
                slot = self._new_slot(services, task)
                suspects.append(run)
            elif task.batch and (task.queue, task.batch) in batches:
                slot = batches[task.queue, task.batch]
            else:
                slot = batches[task.queue, task.batch] = self._new_slot(services, task)
                self._not_started.append(slot)
            run.batch = slot.batch
            slot.runs[run] = None
            self.runs[run] = slot
        self._begin_runs()
        return suspects

    def _new_slot(self, services: WorkerServices, task: Task) -> _Slot:
        config = services.config(task.queue)
        slot = _Slot(BatchCall(services, config) if config.takes_batches else None)
        self._slots.add(slot)
        return slot

    def remove(self, run: TaskRun) -> None:
        """Forget a run that has ended. If that frees its slot, start the next waiting task or batch."""
        if (slot := self.runs.pop(run, None)) is not None:
            run.remove_claim()
            del slot.runs[run]
            if not slot.runs:
                self._slots.remove(slot)
                self.stalled.pop(slot, None)
        self._begin_runs()
        self.notify()

    def stall(self, run: TaskRun) -> None:
        """Lend the slot of a run whose commit waits for room. Release the tasks of its queue that have not started."""
        queue = self.stalled[self.runs[run]] = run.lease.task.queue
        self._release(
            [slot for slot in self._not_started if next(iter(slot.runs)).lease.task.queue == queue]
        )
        self._begin_runs()
        self.notify()

    def without_stalled(self, queues: Sequence[str], capacity: int) -> tuple[list[str], int]:
        """Return the queues and the limit for a claim, so that no queue has more runs than the worker has slots."""
        counts = Counter(self.stalled.values())
        allowed = [queue for queue in queues if counts[queue] < capacity]
        return allowed, capacity - max([counts[queue] for queue in allowed], default=0)

    def capacity(self) -> int:
        """Return how many tasks or batches to claim: one for each slot that is free, or whose runs are committing."""
        busy = {slot for run, slot in self.runs.items() if not run.allows_next_claim}
        return self._concurrency - len(busy)

    def are_all_started(self) -> bool:
        """Return whether the queue of runs that wait for a slot is empty."""
        return not self._not_started

    def release_unstarted(self) -> None:
        """Release the tasks that wait for a slot, because the worker stops."""
        self._release(list(self._not_started))

    def _release(self, slots: Sequence[_Slot]) -> None:
        # Remove them all first. A run that has lost its lease ends at once, which would start the next that waits.
        for slot in slots:
            self._not_started.remove(slot)
        for run in [run for slot in slots for run in slot.runs]:
            run.release_unstarted()

    def abandon(self) -> None:
        """End all runs without a commit."""
        self._not_started.clear()
        for run in list(self.runs):
            run.abandon()

    def notify(self) -> None:
        """Wake the callers of ``wait_for_change``, because a run is committing, has finished, or is stuck."""
        while self._waiters:
            if not (waiter := self._waiters.pop(0)).cancelled():
                waiter.set_result(None)

    async def wait_for_change(self) -> None:
        """Wait for the next ``notify``."""
        self._waiters.append(waiter := asyncio.get_running_loop().create_future())
        await waiter

    def _begin_runs(self) -> None:
        if self._shared is not None:
            self._shared.set_used_slots(min(len(self._slots), self._concurrency))
        waiting = self._not_started
        while waiting and len(self._slots) - len(waiting) - len(self.stalled) < self._concurrency:
            if (slot := self._first_startable()) is None:
                return
            waiting.remove(slot)
            for run in list(slot.runs):
                run.begin()

    def _first_startable(self) -> _Slot | None:
        """Return the first waiting slot without an overdue lease. Make the slots before it wait for their renewals.

        After a pause, another worker may have such a task. But after an outage, the cluster has extended the lease.
        Later slots go first, because a renewal waits for as long as the task's shard is down.
        """
        for slot in self._not_started:
            for run in slot.runs:
                if run.has_overdue_lease():
                    run.wait_for_renewal(then=self._begin_runs)
                    break
            else:
                return slot
        return None
