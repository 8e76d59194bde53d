"""List and count jobs by state. A job's queue shows its state, so both need only the queues of its function."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, get_args

from msgspec import UNSET

from raftq.client.async_client import FIRST, PAGE_TASKS, AsyncClient
from raftq.jobs.job_state import DONE_SUFFIX, State, done_queue
from raftq.model.tasks import DEAD_LETTER_QUEUE_SUFFIX, Task, dead_letter_queue
from raftq.wire.documents import TaskState
from raftq.wire.queues import Queue

# Maps the state of a job to the state of its task, by which the node can filter a page.
_TASK_STATES: Final[dict[State | None, TaskState]] = {
    "waiting": "ready",
    "running": "claimed",
    "scheduled": "scheduled",
    "retrying": "retrying",
    "blocked": "blocked",
}


class JobPage(NamedTuple):
    """One page of tasks, and the cursor of the next page, which is "" after the last page."""

    tasks: Sequence[Task]
    next: str


def queues_for_state(queue: str, state: State | None) -> list[str]:
    """Return the queues that hold a function's jobs in ``state``, or in any state if that is None.

    Raises:
        ValueError: there is no such state.
    """
    if state not in {None, *get_args(State)}:
        raise ValueError(
            f"unknown job state {state}; expected one of: {', '.join(get_args(State))}"
        )
    if state is None:
        return [queue, dead_letter_queue(queue), done_queue(queue)]
    if state == "failed":
        return [dead_letter_queue(queue)]
    return [done_queue(queue) if state in {"finished", "cancelled"} else queue]


async def page_of_jobs(
    client: AsyncClient,
    queue: str,
    state: State | None,
    cursor: str = FIRST,
    *,
    limit: int = PAGE_TASKS,
    omit_values: bool = True,
) -> JobPage:
    """Return one page of the jobs in ``state`` from ``queue``, a queue that :func:`queues_for_state` returns.

    A page can be empty although more pages follow, because some states are filtered only here.
    """
    page = await client.page(
        queue, cursor, state=_TASK_STATES.get(state, ""), limit=limit, omit_values=omit_values
    )
    return JobPage([task for task in page.tasks if state in (None, task.state)], page.next)


@dataclass(slots=True)
class JobCounts:
    """The number of jobs of one function in each state, or the same for the tasks of any other queue."""

    name: str
    """The name of the queue."""
    waiting: int = 0
    scheduled: int = 0
    """Jobs that are due later, and are neither retrying nor blocked."""
    retrying: int = 0
    """Jobs that have failed and will be retried."""
    blocked: int = 0
    """Jobs that wait for other tasks."""
    running: int = 0
    failed: int = 0
    finished: int = 0
    """Finished and cancelled jobs that are still kept."""
    paused: bool = False
    full: bool = False


def queue_of_function(queue: str) -> str:
    """Return a function's queue, given that queue, its dead-letter queue or its done queue."""
    return queue.removesuffix(DONE_SUFFIX).removesuffix(DEAD_LETTER_QUEUE_SUFFIX)


def is_full(queue: Queue) -> bool:
    """Return whether a queue has reached its ``max_tasks``, so that inserts have to wait."""
    return queue.max_tasks is not UNSET and queue.tasks >= queue.max_tasks


def count_jobs(queues: Iterable[Queue], known: Iterable[str] = ()) -> list[JobCounts]:
    """Return the counts of each function, including its dead-letter queue and its done queue, sorted by name.

    The queues in ``known`` are listed even if they are empty. The internal queues of workflows are skipped.
    """
    counts = {name: JobCounts(name) for name in known}

    def entry_for(name: str) -> JobCounts:
        return counts.setdefault(name, JobCounts(name))

    for queue in queues:
        entry = entry_for(queue_of_function(queue.name))
        if queue.name.endswith(DONE_SUFFIX):
            entry.finished += queue.tasks
        elif queue.name.endswith(DEAD_LETTER_QUEUE_SUFFIX):
            entry.failed += queue.tasks
        else:
            entry.waiting = queue.ready
            entry.retrying, entry.blocked = queue.retrying, queue.blocked
            entry.scheduled = queue.delayed - queue.retrying - queue.blocked
            entry.running = queue.claimed
            entry.paused, entry.full = queue.paused, is_full(queue)
    return sorted(counts.values(), key=lambda entry: entry.name)
