"""Check what a job waits for: the parts of a ``map``, or the answer to a question.

A waiting job is not running. Its task is blocked until other tasks have ended, and then the function runs again from
the top. In each run, :mod:`raftq.jobs.steps` calls :func:`collect_results` or :func:`collect_answer`. If the wait is
over, they store the result in the ``Step``, set its ``until`` to 0 to mark it as finished, and return it. Otherwise they
return the exception that ends this run: ``Waits`` or ``Reject``. Concurrent steps can each return one, and
:func:`combine_reasons` makes one of them all.
"""

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeGuard

from raftq.errors import DependencyError, RaftqError
from raftq.failed_tasks import modify_skipping_conflicts
from raftq.jobs import job_state, parts, questions
from raftq.jobs.current import Reject
from raftq.jobs.functions import JobFunction
from raftq.jobs.step_rows import Step
from raftq.tasks import Insert, Task
from raftq.worker.handlers import HandlerFunction
from raftq.worker.retry_policy import Later, OtherCodeNeeded, Waits

if TYPE_CHECKING:
    from raftq.jobs.steps import Steps


async def collect_results(
    steps: "Steps", step: Step, function: JobFunction[..., Any], items: list[Any]
) -> Step | Exception:
    """Enqueue missing parts. Store the results if all parts have ended; otherwise return why the run ends."""
    ids = parts.part_ids(step.parts, len(items))
    tasks = await steps.request(partial(parts.read_parts, ids=ids))
    missing = {id_: item for id_, item in zip(ids, items, strict=True) if id_ not in tasks}
    if missing:
        try:
            inserts = parts.inserts_of(function, list(missing.values()), list(missing))
        except TypeError as error:
            return Reject(f"{step.call}: {error}")
        try:
            await steps.request(partial(parts.enqueue_parts, job_id=steps.job.id, inserts=inserts))
        except DependencyError:  # enqueue_parts resolves all other conflicts itself
            return Reject(
                f"{step.call}: {function.queue} is in another shard. Move the function into this app"
            )
    unfinished = [id_ for id_ in ids if id_ in missing or not parts.has_ended(tasks[id_])]
    if unfinished:  # if they are too many for one request, the next run waits for the rest
        return Waits(after=unfinished[: parts.IDS_PER_REQUEST_MAX])
    if cancelled := [id_ for id_ in ids if job_state.header_of(tasks[id_]).get("cancelled")]:
        return Reject(f"{step.call}: the part {cancelled[0]} was cancelled")
    step.result, step.zones = parts.results_of(ids, tasks)
    step.until = 0
    stored = await steps.store(step)
    with suppress(RaftqError):  # they expire anyway
        ended = [part.delete() for part in tasks.values()]
        await steps.request(partial(modify_skipping_conflicts, deletes=ended))
    return stored


async def collect_answer(steps: "Steps", step: Step, name: str) -> Step | Exception:
    """Store the answer to a question, or None after its timeout. While the question is open, return ``Waits``."""
    queue = steps.function.queue
    open_queue = questions.open_queue(queue, name)
    answered_queue = questions.answered_queue(queue, name)
    id_ = questions.question_id(steps.job.unique_id, name)
    tasks = await steps.request(lambda client: client.tasks(id=id_))
    # The question is a task, and its queue says whether it is answered. One that was not asked yet counts as open.
    task_queue = tasks[0].queue if tasks else open_queue
    if task_queue == answered_queue:
        step.result = tasks[0].value[questions.ANSWER]
    elif task_queue != open_queue:
        return Reject(f"{step.call} cannot ask: a task in {task_queue} has the id of the question")
    elif step.until > steps.now_ms:  # open, and there is time left
        # The worker calls ``on_id_conflict`` if it cannot insert the question, because an answer has just taken its id.
        steps.context.on_id_conflict = HandlerFunction(_retry_soon, is_async=True, arguments=2)
        value = {"job": steps.job.id, "question": name}
        # The node deletes a task in ``open_queue`` at its arrival time. So the timeout unblocks the job, too.
        question = Insert(open_queue, value, id=id_, at=step.until)
        return Waits(after=[id_], inserts=[] if tasks else [question])
    else:  # timed out. If an answer comes first, ``close`` raises, and the job runs again.
        asked = tasks[0] if tasks else None
        close = partial(questions.close, question=asked, id_=id_, queue=answered_queue)
        tasks = [await steps.request(close)]
    step.until = 0
    stored = await steps.store(step)
    with suppress(RaftqError):  # it expires anyway
        await steps.request(lambda client: client.delete(*tasks))
    return stored


def is_wait(reason: Exception) -> TypeGuard[Later]:
    """Return whether a run ends only because the job has to wait: for some time, or for other tasks (``Waits``)."""
    return isinstance(reason, Later) and not isinstance(reason, OtherCodeNeeded)


def combine_reasons(reasons: list[Exception]) -> Exception:
    """Combine several reasons to end a run: the first failure, else the shortest delay, else a wait for the tasks."""
    waits = [reason for reason in reasons if is_wait(reason)]
    if len(waits) < len(reasons):
        return next(reason for reason in reasons if reason not in waits)
    for_tasks = [wait for wait in waits if isinstance(wait, Waits)]
    delays_ms = [wait.delay_ms for wait in waits if not isinstance(wait, Waits)]
    inserts = [insert for wait in for_tasks for insert in wait.inserts]
    if not delays_ms:
        after = [id_ for wait in for_tasks for id_ in wait.after]
        return Waits(after=after[: parts.IDS_PER_REQUEST_MAX], inserts=inserts)
    # The run after the delay checks the tasks again. Questions are inserted now, so that people can answer meanwhile.
    delay_ms = min(delays_ms)
    return Waits(inserts=inserts, delay_ms=delay_ms) if inserts else Later(delay_ms / 1_000)


async def _retry_soon(_task: Task, _error: DependencyError) -> None:
    """Run the job again, so that it reads the answer."""
    raise Later(1)
