"""Count the jobs of each function by state.

The task counts of a function's queues are enough for that, because a job's queue shows its state.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from msgspec import UNSET

from raftq.failed_tasks import ERROR_QUEUE_SUFFIX
from raftq.jobs.job_state import DONE_SUFFIX, QUESTION
from raftq.wire.queues import Queue


@dataclass(slots=True)
class JobCounts:
    """The number of jobs of one function in each state, or the same for the tasks of any other queue."""

    name: str
    """The name of the queue."""
    waiting: int = 0
    scheduled: int = 0
    """Jobs that are due later. ``count_jobs`` also counts retrying and blocked jobs here, and leaves those fields 0."""
    retrying: int = 0
    """Jobs that have failed and will be retried. ``raftq jobs`` splits these and ``blocked`` off ``scheduled``."""
    blocked: int = 0
    """Jobs that wait for other tasks."""
    running: int = 0
    failed: int = 0
    finished: int = 0
    """Finished and cancelled jobs that are still kept."""
    paused: bool = False
    full: bool = False


def queue_of_function(queue: str) -> str:
    """Return a function's queue, given that queue, its error queue or its done queue."""
    return queue.removesuffix(DONE_SUFFIX).removesuffix(ERROR_QUEUE_SUFFIX)


def is_full(queue: Queue) -> bool:
    """Return whether a queue has reached its ``tasks_max``, so that inserts have to wait."""
    return queue.tasks_max is not UNSET and queue.tasks >= queue.tasks_max


def count_jobs(queues: Iterable[Queue], known: Iterable[str] = ()) -> list[JobCounts]:
    """Return the counts of each function, including its error queue and its done queue, sorted by name.

    The queues in ``known`` are listed even if they are empty. The queues of questions are skipped.
    """
    counts = {name: JobCounts(name) for name in known}

    def entry_for(name: str) -> JobCounts:
        return counts.setdefault(name, JobCounts(name))

    for queue in queues:
        if QUESTION in queue.name:
            continue
        entry = entry_for(queue_of_function(queue.name))
        if queue.name.endswith(DONE_SUFFIX):
            entry.finished += queue.tasks
        elif queue.name.endswith(ERROR_QUEUE_SUFFIX):
            entry.failed += queue.tasks
        else:
            entry.waiting = queue.ready
            entry.scheduled = queue.delayed
            entry.running = queue.claimed
            entry.paused, entry.full = queue.paused, is_full(queue)
    return sorted(counts.values(), key=lambda entry: entry.name)
