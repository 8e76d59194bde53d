"""Free the tasks of a dead worker process, on its behalf.

The first line that applies to a task decides how:

    it has not started                              it is released as it was claimed
    it has caused an overrun                        the timeout is its failure
    it was alone, and its last lease expired too    the death is its failure and an expired lease; not for a workflow
    otherwise                                       its lease ends now, with the death as its error

In the last case, the node counts the expired lease and applies its limit, as if the lease had run out.
"""

import asyncio
import logging
from dataclasses import replace
from typing import Final

from raftq.errors import NotFound, RaftqError
from raftq.model.tasks import Change, Task
from raftq.wire.names import ENDED_LEASE_MS, MAX_EXPIRED_LEASES
from raftq.worker import RetryError, Worker
from raftq.worker.execution import WorkerServices, WorkTimeoutError
from raftq.worker.outcomes.retry_policy import RetryPolicy
from raftq.worker.shared_state import Claim, Death, Limit
from raftq.worker.worker import control_of

MAX_CONCURRENT_REPORTS: Final = 50  # each reads its task's value

_log = logging.getLogger("raftq.worker")


async def report_death(worker: Worker, death: Death) -> None:
    """Free the tasks that a dead process still holds. After an error, a task waits for its lease to expire."""
    services, turns = control_of(worker).services, asyncio.Semaphore(MAX_CONCURRENT_REPORTS)

    async def report(claim: Claim) -> None:
        try:
            async with turns:
                task = await services.client.task(claim.task_id)
                if claim.is_current(task, death.claimant) and task.queue in worker.queues:
                    change = await _change_after(services, task, claim, death)
                    await services.client.modify(changes=[change], claimant=task.claimant)
                    _log.warning("task %s of %s was freed: %s", task.id, task.queue, death.cause)
        except NotFound:
            pass  # its commit was applied
        except RaftqError as error:
            _log.warning("cannot free task %s before its lease expires: %s", claim.task_id, error)

    await asyncio.gather(*map(report, death.claims))


async def _change_after(services: WorkerServices, task: Task, claim: Claim, death: Death) -> Change:
    policy, count = services.config(task.queue).policy, task.expired_leases
    if not claim.has_started:  # a suspect has lowered its count while it waited
        return replace(task.unclaim(), expired_leases=claim.expired_leases)
    if (limit := death.overrun) and (limit.task_id, limit.claims) == (task.id, task.claims):
        return _change_after_overrun(policy, task, limit)
    # An unstarted task is a neighbour too: it makes a process frozen that would otherwise be busy.
    if count and task.kind != "workflow" and len(death.claims) == 1:
        queues = await services.client.queues(exact=task.queue)
        # Only a lease that expires makes the node apply its limit.
        if all(count + 1 < (queue.max_expired_leases or MAX_EXPIRED_LEASES) for queue in queues):
            (change,) = policy.retry_or_move(task, RetryError(death.cause)).modification.changes
            return change if change.queue else replace(change, expired_leases=count + 1)
    return task.change(
        lease=ENDED_LEASE_MS / 1_000,
        err=death.cause,
        expired_leases=count,
        # This code says that ``attempt`` counts the failures of a step, and not those of its workflow.
        reason_code="step_failed" if task.reason_code == "step_failed" else "",
    )


def _change_after_overrun(policy: RetryPolicy, task: Task, limit: Limit) -> Change:
    kind, error = limit.kind, WorkTimeoutError(limit.timeout_s)
    # The next claim finds this attempt in the error, and journals its failure.
    if kind == "step":
        return task.change(delay=0, err=limit.step, reason_code="step_failed")
    if kind == "body":  # it is never retried
        error.add_note(
            "the body of the workflow has blocked its worker: move the blocking call into a step"
        )
        return policy.give_up(task, error).modification.changes[0]
    error.add_note("it has blocked the event loop or held the GIL, so its process was killed")
    return policy.retry_or_move(task, error).modification.changes[0]
