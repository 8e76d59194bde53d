"""Check what a job waits for: the child jobs of a ``map``, or the answer to a signal.

A waiting job is not running. Its task is blocked until other tasks have ended, and then the function runs again from
the top. In each run, :mod:`raftq.jobs.workflows.steps` calls :func:`collect_results` or :func:`collect_signal`. If the
wait is over, they store the result in the ``Step``, set its ``until`` to 0 to mark it as finished, and return it.
Otherwise they return the exception that ends this run: ``WaitForTasks`` or ``Reject``.

If a request raises, the caller ends the run. After a conflict or a temporary error, the job runs again a second later,
and no failure is counted.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raftq.client.async_client import modify_skipping_conflicts
from raftq.errors import DependencyError, RaftqError
from raftq.jobs import job_state
from raftq.jobs.functions import JobFunction
from raftq.jobs.workflows import children, signals
from raftq.jobs.workflows.history import Step
from raftq.model.tasks import Insert, Task
from raftq.worker.exceptions import Reject, Snooze, WaitForTasks
from raftq.worker.handlers import HandlerFunction

if TYPE_CHECKING:
    from raftq.jobs.workflows.steps import Steps


async def collect_results(
    steps: "Steps", step: Step, function: JobFunction[..., Any], items: list[Any]
) -> Step | Exception:
    """Enqueue missing child jobs. Store the results if all child jobs have ended; otherwise return why the run ends.

    A child job in its dead-letter queue has not ended. The job waits until someone requeues, finishes or cancels that
    child job.
    """
    ids = children.child_ids(step.parts, len(items))
    tasks = await steps.request(partial(children.read_children, ids=ids))
    missing = {id_: item for id_, item in zip(ids, items, strict=True) if id_ not in tasks}
    if missing:
        try:
            inserts = _inserts_of(function, list(missing.values()), list(missing))
        except TypeError as error:
            return Reject(f"{step.call}: {error}")
        try:
            await steps.request(
                partial(children.enqueue_children, job_id=steps.job.id, inserts=inserts)
            )
        except DependencyError:
            # A job can wait only for tasks in its own shard, and this is the only conflict that ``enqueue_children``
            # raises. The path of an app, such as /shop, puts all its queues into one shard.
            return Reject(
                f"{step.call}: {function.queue} is in another shard. Move the function into this app"
            )
    unfinished = [id_ for id_ in ids if id_ in missing or not children.has_ended(tasks[id_])]
    if unfinished:  # if they are too many for one request, the next run waits for the rest
        return WaitForTasks(after=unfinished[: children.MAX_IDS_PER_REQUEST])
    if cancelled := [id_ for id_ in ids if job_state.header_of(tasks[id_]).get("cancelled")]:
        return Reject(f"{step.call}: the child job {cancelled[0]} was cancelled")
    step.result, step.zones = children.results_of(ids, tasks)
    return await _finish(steps, step, tasks.values())


def _inserts_of(
    function: JobFunction[..., Any], items: Sequence[Any], ids: Sequence[str]
) -> list[Insert]:
    """Return the inserts for the child jobs. Raise TypeError if an item is not a valid argument of the function."""
    keeping_function = function.options(keep=max(function.keep_ms() or 0, children.KEPT_MS) / 1_000)
    inserts = []
    for item, id_ in zip(items, ids, strict=True):
        _, insert = keeping_function.prepare((item,), {})
        inserts.append(dataclasses.replace(insert, id=id_))
    return inserts


async def collect_signal(steps: "Steps", step: Step, name: str) -> Step | Exception:
    """Store the answer to a signal, or None after its timeout. While the signal is open, return ``WaitForTasks``."""
    queue = steps.function.queue
    open_queue = signals.open_queue(queue, name)
    answered_queue = signals.answered_queue(queue, name)
    id_ = signals.signal_id(job_state.unique_id(steps.job.task), name)
    # The signal is a task, and its queue says whether it is answered. It is missing before it is asked, and after
    # the node has deleted it at its timeout.
    found = await steps.request(lambda client: client.tasks(id=id_))
    signal = found[0] if found else None
    if signal is not None and signal.queue == answered_queue:
        step.result = signal.value[signals.ANSWER]
        return await _finish(steps, step, [signal])
    if signal is not None and signal.queue != open_queue:
        return Reject(f"{step.call} cannot ask: a task in {signal.queue} has the id of the signal")
    if step.until <= steps.now_ms:
        # Timed out. Until the step is stored, a sender would still be told that its answer counts. So first answer the
        # signal with None. If a real answer is faster, that is a conflict, and the next run reads the answer.
        close = partial(signals.close, signal=signal, id_=id_, queue=answered_queue)
        return await _finish(steps, step, [await steps.request(close)])
    if signal is not None:
        return WaitForTasks(after=[id_])
    # The worker inserts the signal in the commit that ends this run. If an early answer has just taken the id, that
    # commit fails, and the worker calls this hook. The context, and so the hook, lasts only for this run.
    steps.context.on_id_conflict = HandlerFunction(_retry_soon, is_async=True, arguments=2)
    value = {"job": steps.job.id, "question": name}
    # The node deletes a task in ``open_queue`` at its arrival time. So the timeout unblocks the job, too.
    return WaitForTasks(after=[id_], inserts=[Insert(open_queue, value, id=id_, at=step.until)])


async def _finish(steps: "Steps", step: Step, sources: Iterable[Task]) -> Step | Exception:
    """Store a step that has its result, and if that succeeds, delete the tasks from which the result came."""
    step.until = 0
    stored = await steps.store(step)
    if isinstance(stored, Exception):  # ``sources`` have the only copy of the result
        return stored
    with suppress(RaftqError):  # they expire anyway
        deletes = [task.delete() for task in sources]
        await steps.request(partial(modify_skipping_conflicts, deletes=deletes))
    return stored


async def _retry_soon(_task: Task, _error: DependencyError) -> None:
    """Run the job again, so that it reads the answer."""
    raise Snooze(1)
