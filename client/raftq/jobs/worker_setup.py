"""Set up a ``Worker`` for the jobs of some apps.

The worker claims from the queue of each function, and from each app's queue of schedules, whose tasks become ready when
a scheduled job is due. It also stores the schedules and limits from ``@app.job`` in the cluster. An *external* function
is only declared in its app: a person or another program finishes its jobs, so no worker claims them.
"""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import Client
from raftq.errors import InvalidRequest
from raftq.jobs import cancel_and_rerun, job_state
from raftq.jobs.functions import JobFunction
from raftq.jobs.handler import handler_of
from raftq.jobs.scheduling.deploy_sync import SchedulesAndLimits
from raftq.jobs.scheduling.scheduler import ScheduleRunner, schedules_queue
from raftq.worker.worker import Worker

if TYPE_CHECKING:
    from raftq.jobs.app import App


def worker_of(
    apps: Sequence["App"], *, client: AsyncClient | Client | str | None = None, **options: Any
) -> Worker:
    """Make a worker for the functions of some apps.

    Args:
        apps: the apps; at least one of their functions must not be ``external``.
        client: the cluster to claim from. Default: the client of the first app. A ``Client`` also becomes the client of
            those apps that name no nodes themselves.
        options: passed to :class:`~raftq.Worker`.

    Raises:
        InvalidRequest: there is no function to run.
        ValueError: two apps have a job with the same queue.
    """
    if isinstance(client, Client):
        for app in apps:
            app.adopt_client(client)
    all_functions = _functions_of(apps)
    schedules = ScheduleRunner(all_functions)
    runnable = [
        (app, function)
        for app in apps
        for function in app.functions.values()
        if not function.rules.is_external
    ]
    queues = [function.queue for _, function in runnable]
    if not queues:
        raise InvalidRequest(
            "a worker needs at least one queue: its apps have no @app.job that is not external"
        )
    schedule_queues = dict.fromkeys(schedules_queue(app.path) for app in apps)
    worker = Worker(client or apps[0].client, *queues, *schedule_queues, **options)
    for queue in schedule_queues:
        worker.handle(queue, schedules.run_due, attempts=0)  # retry a schedule without limit
    schedules_and_limits = SchedulesAndLimits(all_functions, schedules)
    worker.at_start = schedules_and_limits.write
    worker.background = schedules_and_limits.keep_updated
    for app, function in runnable:
        # The worker calls ``failed_value``, ``expired_leases`` and ``replacement`` with the job's task.
        worker.handle(
            function.queue,
            handler_of(function, app.middlewares),
            attempts=function.rules.attempts,
            backoff=function.rules.backoff_s,
            retry_on=function.rules.retry_on,
            failed_value=job_state.failed_value,
            expired_leases=job_state.expired_leases,
            replacement=partial(
                cancel_and_rerun.replacement, queue=function.queue, keep_ms=function.rules.keep_ms
            ),
            timeout=function.rules.timeout_s,
        )
    return worker


def _functions_of(apps: Sequence["App"]) -> dict[str, JobFunction[..., Any]]:
    """Map each queue to its function. Raise ValueError if two apps with the same path define the same job."""
    functions: dict[str, JobFunction[..., Any]] = {}
    for app in apps:
        for function in app.functions.values():
            if (first := functions.setdefault(function.queue, function)) is not function:
                raise ValueError(
                    f"there are two jobs {function.queue}, in {first.__module__} and {function.__module__}: give one"
                    " of them another name="
                )
    return functions
