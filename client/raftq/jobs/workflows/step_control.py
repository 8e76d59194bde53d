"""Let a step end the run of its job early, even while steps in other asyncio tasks or threads are running.

A step has a *reason* to end the run, which is an exception object. The reason is a *wait* if the job only has to resume
later, for example after a sleep. Otherwise it is a *failure*. The job's function could catch such an exception. So
``RunControl.end`` records the reason, and raises ``FunctionStopped`` instead, which ``except Exception`` does not
catch. Several steps can each record a reason. When the function has ended, :func:`combine_reasons` picks what the
worker gets.

After a failure, no new step starts. After a wait, the other steps may get further. Here, ``ship`` is run and stored
before the job begins its three days without a worker:

    await gather(job.asleep("3d"), job.astep(ship))

``IncompatibleCode`` is a third kind of reason: it lets other steps go on like a wait, but wins over waits like a
failure.
"""

import asyncio
from threading import get_ident
from typing import Any, Final, NoReturn, TypeGuard

from raftq.jobs.workflows import children
from raftq.worker.exceptions import IncompatibleCode, Snooze, WaitForTasks
from raftq.worker.interrupts import FunctionStopped

# How many iterations of the event loop an asyncio task gets to reach its next step. This is an estimate: each level of
# ``gather`` or ``TaskGroup`` needs a few.
LOOP_ITERATIONS: Final = 10


class RunControl:
    """Knows which steps of one run are running, whether more may start, and why the run ends.

    ``Steps.open`` sets ``main_caller`` and ``may_start_steps``, and ``Steps`` checks that flag before each step.
    """

    def __init__(self, *, is_async: bool) -> None:
        self._is_async = is_async  # whether the job's function is an ``async def``
        self.main_caller: object = None
        """The asyncio task, or the id of the thread, that runs the job's function itself."""
        self.may_start_steps = False
        self.end_reasons: list[Exception] = []
        # One entry for each running step. In an ``async def`` job, it is a future that is done when the step is.
        self._running: set[Any] = set()

    def is_concurrent(self) -> bool:
        """Return whether the caller is in another asyncio task or thread than the job's function."""
        caller = asyncio.current_task() if self._is_async else get_ident()
        return caller != self.main_caller

    def begin_step(self) -> object:
        """Count a step as running. Return the entry to pass to ``finish_step``."""
        entry = asyncio.get_running_loop().create_future() if self._is_async else object()
        self._running.add(entry)
        return entry

    def finish_step(self, entry: object) -> None:
        """Count a step as running no longer."""
        self._running.discard(entry)
        if isinstance(entry, asyncio.Future):
            entry.set_result(None)

    def is_other_step_unfinished(self) -> bool:
        """Return whether a step other than the caller has no result yet: it still runs, or has called ``end``."""
        return len(self._running) > 1 or bool(self.end_reasons)

    async def end(self, reason: Exception) -> NoReturn:
        """Record a reason to end the run, and stop the calling asyncio task or thread with ``FunctionStopped``.

        In a ``def`` job this never suspends, so ``Steps.run_sync`` can run it without an event loop.
        """
        self.end_reasons.append(reason)
        if not isinstance(reason, Snooze):  # neither a wait nor ``IncompatibleCode``
            self.may_start_steps = False
        if self._is_async:
            # Let the other asyncio tasks finish their steps, because a ``TaskGroup`` cancels them when this one raises.
            await self._wait_until_no_step_runs()
            self.may_start_steps = False
        elif not self.is_concurrent():
            # In a ``def`` job, the other threads can start steps until the function's own thread gets here.
            self.may_start_steps = False
        raise FunctionStopped("this run of the job is over")

    async def _wait_until_no_step_runs(self) -> None:
        """Wait until no step has been running for ``LOOP_ITERATIONS`` iterations of the event loop in a row."""
        iterations_left = LOOP_ITERATIONS
        while iterations_left:
            if self._running:
                await asyncio.wait(self._running)
                iterations_left = LOOP_ITERATIONS
            await asyncio.sleep(0)
            iterations_left -= 1


def is_wait(reason: Exception) -> TypeGuard[Snooze]:
    """Return whether a reason is a wait: for some time (``Snooze``), or for other tasks (``WaitForTasks``).

    The subclass ``IncompatibleCode`` says that this worker's code does not fit the job. It must win over any wait.
    """
    return isinstance(reason, Snooze) and not isinstance(reason, IncompatibleCode)


def combine_reasons(reasons: list[Exception]) -> Exception:
    """Combine several reasons to end a run: the first failure, else the shortest delay, else a wait for the tasks."""
    waits = [reason for reason in reasons if is_wait(reason)]
    if len(waits) < len(reasons):
        return next(reason for reason in reasons if reason not in waits)
    for_tasks = [wait for wait in waits if isinstance(wait, WaitForTasks)]
    delays_ms = [wait.delay_ms for wait in waits if not isinstance(wait, WaitForTasks)]
    inserts = [insert for wait in for_tasks for insert in wait.inserts]
    if not delays_ms:
        # If the ids are too many for one request, the next run waits for the rest.
        after = [id_ for wait in for_tasks for id_ in wait.after]
        return WaitForTasks(after=after[: children.MAX_IDS_PER_REQUEST], inserts=inserts)
    # The run after the delay checks the tasks again. Signals are inserted now, so that people can answer meanwhile.
    delay_ms = min(delays_ms)
    return WaitForTasks(inserts=inserts, delay_ms=delay_ms) if inserts else Snooze(delay_ms / 1_000)
