"""Read the unfinished jobs of RQ from Redis, and convert them to calls of raftq job functions.

Functions are matched by module and name. If a function was moved or renamed since, its jobs are not imported. Jobs that
have started are imported too, so they run twice unless RQ's workers are stopped.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from itertools import chain, islice
from typing import Any, Final

from raftq.adapters.backlogs.importer import PendingTask, import_driver
from raftq.app import App
from raftq.jobs.functions import prepare

PAGE_SIZE: Final = 1_000  # jobs to read in one Redis request
FINAL_STATUSES: Final = {"finished", "failed", "stopped", "canceled"}
# Statuses of jobs that are not imported, with the reason that is reported.
SKIPPED_STATUSES: Final = {"deferred": "waiting for another job", "created": "never enqueued"}
# Features that an imported job loses: the field in Redis -> the argument of RQ's `enqueue` that sets it.
UNSUPPORTED_FEATURES: Final = {
    b"retries_left": "retry",
    b"repeats_left": "repeat",
    b"rate_limit_key": "rate_limit",
    b"success_callback_name": "on_success",
    b"failure_callback_name": "on_failure",
    b"stopped_callback_name": "on_stopped",
    b"webhooks": "webhooks",
    b"meta": "meta",
    b"ttl": "ttl",
}


def read_tasks(
    url: str, apps: Iterable[App], skipped: Counter[str], lost_features: Counter[str]
) -> Iterator[PendingTask]:
    """Yield the unfinished jobs, without changing anything in Redis.

    Jobs that cannot be imported are counted in ``skipped``, by reason. Jobs that are imported but lose a feature, such
    as a callback, are counted in ``lost_features``, by feature.
    """
    connection = import_driver("redis", "redis").Redis.from_url(url)
    functions = {
        f"{function.__wrapped__.__module__}.{function.__wrapped__.__qualname__}": function
        for app in apps
        for function in app.functions.values()
    }
    deserialization_error = import_driver("rq.exceptions", "rq").DeserializationError
    for job, fields in _read_jobs(connection):
        status = job.get_status(refresh=False)
        if status in SKIPPED_STATUSES:
            skipped[SKIPPED_STATUSES[status]] += 1
            continue
        try:
            function = functions.get(job.func_name)
            if function is None:
                skipped[f"no job function {job.func_name}"] += 1
                continue
            at = _due_time(connection, job) if status == "scheduled" else None
            _, insert = prepare(function.options(at=at), tuple(job.args), job.kwargs)
        except deserialization_error as error:
            skipped[f"arguments that cannot be read: {error.__cause__}"] += 1
        except TypeError as error:  # the arguments do not match the function
            skipped[f"{job.func_name}: {error}"] += 1
        else:
            lost_features.update(
                feature
                for field, feature in UNSUPPORTED_FEATURES.items()
                if fields.get(field, b"") not in (b"", b"0")
            )
            source_id = f"rq {job.id} {job.created_at.timestamp()}"  # a job's id can be reused
            yield PendingTask(source_id, insert)


def _read_jobs(connection: Any) -> Iterator[tuple[Any, Mapping[bytes, bytes]]]:
    """Yield each unfinished job with its Redis fields. Queued jobs come first, in the order of their queue.

    The other jobs are found by scanning all job keys, because RQ keeps them in many different places. Examples are
    scheduled jobs, jobs held back by a rate limit, and jobs whose worker was killed.
    """
    rq = import_driver("rq", "rq")
    prefix = rq.job.Job.redis_job_namespace_prefix
    queued = chain.from_iterable(
        _queued_ids(queue) for queue in rq.Queue.all(connection=connection)
    )
    keys = connection.scan_iter(match=f"{prefix}*", count=PAGE_SIZE, _type="hash")
    ids = chain(queued, (key.decode().removeprefix(prefix) for key in keys))
    seen: set[str] = set()
    while page := list(islice(ids, PAGE_SIZE)):
        new = [id_ for id_ in dict.fromkeys(page) if id_ not in seen]
        seen.update(new)
        pipeline = connection.pipeline(transaction=False)
        for id_ in new:
            pipeline.hgetall(prefix + id_)
        for id_, fields in zip(new, pipeline.execute(), strict=True):
            # A job that was deleted while it ran leaves a hash without "data" behind.
            if b"data" in fields and fields.get(b"status", b"").decode() not in FINAL_STATUSES:
                job = rq.job.Job(id_, connection=connection)
                job.restore(fields)
                yield job, fields


def _queued_ids(queue: Any) -> Iterator[str]:
    for start in range(0, queue.count, PAGE_SIZE):
        yield from queue.get_job_ids(start, PAGE_SIZE)


def _due_time(connection: Any, job: Any) -> datetime | None:
    """Return the time at which a scheduled job is due, or None if RQ has no such time."""
    registry = import_driver("rq.registry", "rq").ScheduledJobRegistry(
        job.origin, connection=connection
    )
    due_s = connection.zscore(registry.key, job.id)
    return None if due_s is None else datetime.fromtimestamp(due_s, UTC)
