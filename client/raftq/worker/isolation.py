"""Run a task alone if it may be crashing its workers.

A task whose lease has expired twice in a row is called a *suspect*.

When a worker process crashes, the leases of all its tasks expire, so nobody can tell which task caused the crash. A
suspect therefore starts only when the worker's other runs have ended, and the worker claims nothing until the suspect
has ended too. A healthy suspect then finishes, and only a task that causes crashes reaches ``max_expired_leases``.

The worker holds the suspect's lease while it waits for the other runs. Special cases:

- Another task may crash the process during the wait. That crash must not count against the suspect, so the worker
  lowers the suspect's count of expired leases by one until the wait is over.
- If a claim returns several suspects, the worker keeps one, and releases the others with unchanged counts.
- If the worker stops, it releases the suspect with an unchanged count.
- If other runs are still active after ``MAX_WAIT_S``, the worker releases the suspect and resumes claiming. Until those
  runs have ended, it releases new suspects at once. The time limit also doubles, in case all tasks are slow.

If a suspect blocks a worker's claims for long, the supervisor starts an extra worker process. If the supervisor cannot
start another process, the worker releases its suspects.
"""

import asyncio
import logging
from typing import Final

from raftq.worker.execution import TaskRun, WorkerServices
from raftq.worker.slots import Slots

# A suspect (a task that may crash its worker) must run alone, so it waits for the worker's other tasks to end. This is
# the initial time limit for that wait. The limit doubles after each wait that times out.
MAX_WAIT_S: Final = 60.0
# If the worker cannot run a suspect alone, it gives the task back to its queue with this delay.
RETRY_DELAY_MS: Final = 10_000

_log = logging.getLogger("raftq.worker")


class Isolation:
    """Runs each suspect (a task that may have crashed earlier workers) while this worker runs nothing else."""

    def __init__(self, slots: Slots, services: WorkerServices) -> None:
        self.suspect: TaskRun | None = None  # the latest suspect for which claims were paused
        self._slots = slots
        self._services = services
        self._max_wait_s = MAX_WAIT_S
        # The runs that were still in progress when the last suspect's wait timed out.
        self._slow_runs: set[TaskRun] = set()

    async def run_one_of(self, suspects: list[TaskRun]) -> None:
        """Run one of ``suspects`` alone, and release the others. The caller must claim nothing until this returns."""
        if self._services.shared is not None and self._services.shared.is_crowded:
            for run in suspects:
                run.release_unstarted(RETRY_DELAY_MS)
            return
        # Choose the suspect with the fewest expired leases, which is the least likely to crash the process.
        suspect, *others = sorted(suspects, key=lambda run: run.lease.task.expired_leases)
        for run in others:
            run.release_unstarted()
        self.suspect = suspect
        self._slow_runs &= self._slots.runs.keys()
        try:
            may_begin = not self._slow_runs and await self._wait_until_alone(suspect)
        except asyncio.CancelledError:  # the worker is stopping, so give the task back
            suspect.release_unstarted()
            raise
        if not may_begin:
            suspect.release_unstarted(RETRY_DELAY_MS)
            return
        suspect.begin()
        while suspect.is_active():
            await self._slots.wait_for_change()

    async def _wait_until_alone(self, suspect: TaskRun) -> bool:
        """Wait until the worker's other runs have ended, or until ``suspect`` loses its lease or is cancelled.

        Return True in both cases, and False on a timeout.
        """
        lease = suspect.lease
        leases = self._services.leases
        task = lease.task
        text = "%d consecutive leases of task %s of %s have expired: it runs alone in this process"
        _log.warning(text, task.expired_leases, task.id, task.queue)
        if any(run is not suspect and not run.allows_next_claim for run in self._slots.runs):
            await leases.writer.write_expired_leases(lease, task.expired_leases - 1)
        if not await self._wait_for_other_runs(suspect):
            text = "other tasks are still running after %g s, so task %s has to run later"
            _log.warning(text, self._max_wait_s, task.id)
            self._slow_runs = self._slots.runs.keys() - {suspect}
            self._max_wait_s *= 2
            return False
        if suspect.is_suspect():
            await leases.writer.write_expired_leases(lease, task.expired_leases)
            # That write has updated ``task.modified``. Give the handler the updated task, because handlers use that
            # field as their start time.
            lease.context.task = lease.task
        await leases.table.wait_unless_fresh(lease, fraction=1)
        return True

    async def _wait_for_other_runs(self, suspect: TaskRun) -> bool:
        slots = self._slots
        timer = asyncio.ensure_future(self._services.clock.sleep(self._max_wait_s))
        timer.add_done_callback(lambda _timer: slots.notify())
        suspect.lease.on_end = slots.notify
        try:
            while len(slots.runs) > 1 and suspect.is_suspect():
                if timer.done():
                    return False
                await slots.wait_for_change()
        finally:
            timer.cancel()
        return True
