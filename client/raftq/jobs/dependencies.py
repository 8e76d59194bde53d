"""Support passing a job as an argument of another job.

The cluster blocks the receiving job until its argument jobs have ended. The worker then reads their results.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, get_args, get_origin

from msgspec import Raw

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import bridge_of
from raftq.errors import JobNotFound
from raftq.jobs import results
from raftq.jobs.definition import JobApp, JobDefinition, kept_for_ms, spec_of
from raftq.jobs.handles import KEEP_HINT, Job, ref_of
from raftq.jobs.job_state import JOB
from raftq.jobs.serialization.codec import Memo, check_readable_without_hint, unpack_foreign
from raftq.jobs.serialization.decimals import with_digits
from raftq.jobs.serialization.hints import hint_of
from raftq.model.tasks import Task
from raftq.model.values import decode_json
from raftq.wire.durations import Duration
from raftq.wire.names import is_done_queue
from raftq.worker.exceptions import Reject, Snooze
from raftq.worker.outages import through_outages

R_co = TypeVar("R_co", covariant=True)

# A job that is passed as an argument is encoded as a dict. This key of that dict holds the job's queue.
QUEUE: Final = "queue"
# A job can take other jobs as arguments. If it is claimed before they have ended, it is tried again after this delay.
RECHECK_DELAY: Final = "10s"

Results: TypeAlias = Mapping[str, Raw]
"""The ``Task.result_json`` of ended jobs, by job id."""


class EndedJob(Job[R_co]):
    """A job that is an argument of the running job. Its result is available."""

    def __init__(self, function: JobDefinition, id_: str, outcome: R_co) -> None:
        super().__init__(function, id_)
        self._outcome = outcome

    def result(self, timeout: Duration = 60) -> R_co:
        """Return the result of the job."""
        del timeout
        return self._outcome

    async def aresult(self, timeout: Duration = 60) -> R_co:  # noqa: ASYNC109 - the signature of Job.aresult
        """Return the result of the job."""
        return self.result(timeout)


def reference(job: Job[Any]) -> dict[str, str]:
    """Encode a job as an argument of another job.

    Raises:
        JobNotFound: the job's result is not kept.
    """
    # Accept an ``EndedJob`` even if its function lacks the option ``keep``. Its result was read from the cluster, which
    # proves that the result was kept.
    if kept_for_ms(job.function) is None and not isinstance(job, EndedJob):
        raise JobNotFound(f"{job} is an argument, and its result is not kept; {KEEP_HINT}")
    return {JOB: ref_of(job).id, QUEUE: job.function.queue}


def referred_job(
    function: JobDefinition, document: Any, type_: Any, ended: Results, memo: Memo | None = None
) -> Job[Any]:
    """Decode a job that is an argument of ``function``, with its result from ``ended``."""
    queue = document.get(QUEUE, function.queue) if isinstance(document, dict) else None
    if not isinstance(queue, str) or document.get(JOB) not in ended:
        raise TypeError("this is not a job that was waited for")
    owner = function.app.functions.get(queue)
    stored = results.read(decode_json(text := ended[document[JOB]]))
    # If an external job's result has the wrong type, reject the running job at once. Waiting for a deploy of compatible
    # code would not help, because that result comes from a person or another program.
    if owner is not None and spec_of(owner).config.is_external:
        try:
            spec_of(owner).arguments.validate_result(*stored, memo and memo.within("declared "))
        except TypeError as error:
            raise Reject(f"the job {document[JOB]} has a wrong {error}; requeue it first") from None
    if owner is None:  # the job belongs to another app
        # A job handle needs a ``JobFunction`` with the job's queue, so create a placeholder that is never registered or
        # run. Get the class with ``type()``, because importing ``JobFunction`` here would be circular.
        config = replace(spec_of(function).config, keep_ms=None, schedule=None, is_external=True)
        function_class: Any = type(function)
        owner = function_class(function.app, function.function, queue, config)
    if not get_args(type_):
        check_readable_without_hint(stored, "the result of this raftq.Job")
    (result_type,) = get_args(type_) or (Any,)
    if (hint := hint_of(result_type)).has_decimal:
        stored = stored._replace(json=with_digits(stored.json, hint, (text, "value")))
    outcome = unpack_foreign(stored, hint, "result", memo)
    return EndedJob(owner, document[JOB], outcome)


def is_job(type_: Any) -> bool:
    """Return whether a type hint stands for a job."""
    origin = get_origin(type_) or type_
    return isinstance(origin, type) and issubclass(origin, Job)


def ended_jobs(app: JobApp, ids: Sequence[str]) -> Results:
    """Return the results of the jobs that another job has as arguments.

    Raises:
        Reject: a job in ``ids`` was cancelled, no longer exists, or has a result that cannot be read.
        Snooze: a job in ``ids`` has not ended, or is in its dead-letter queue and may yet be requeued.
    """
    return bridge_of(app.client).run(partial(_read_results, ids))


async def aended_jobs(app: JobApp, ids: Sequence[str]) -> Results:
    """The same as :func:`ended_jobs`, for ``async def`` jobs."""
    return await bridge_of(app.client).arun(partial(_read_results, ids))


async def _read_results(ids: Sequence[str], client: AsyncClient) -> Results:
    tasks = await through_outages(client, partial(client.tasks, id=ids))
    tasks_by_id = {task.id: task for task in tasks}
    return {id_: _result_of(id_, tasks_by_id.get(id_)) for id_ in ids}


def _result_of(id_: str, task: Task | None) -> Raw:
    if task is None:
        raise Reject(
            f"the job {id_}, whose result this one needs, is gone:"
            " it was removed, or its keep= had expired at the enqueue"
        )
    if not is_done_queue(task.queue):
        raise Snooze(RECHECK_DELAY)
    if task.cancelled:
        raise Reject(f"the job {id_}, whose result this one needs, was cancelled")
    text = task.result_json or Raw(b"{}")
    try:
        results.check(text)
    except (TypeError, ValueError) as error:
        raise Reject(f"the result of the job {id_} cannot be read: {error}") from None
    return text
