"""List the jobs that are in a given state, by reading the queue for that state."""

from collections.abc import Sequence
from typing import Final, NamedTuple, get_args

from raftq.client import AsyncClient
from raftq.failed_tasks import error_queue
from raftq.jobs.job_state import CANCELLED, State, done_queue, header_of
from raftq.page_calls import FIRST, PAGE_TASKS
from raftq.tasks import Task
from raftq.wire.documents import TaskState

# Maps the state of a job to the state of its task, by which the node can filter a page.
_TASK_STATES: Final[dict[State | None, TaskState]] = {
    "waiting": "ready",
    "running": "claimed",
    "scheduled": "delayed",
    "blocked": "delayed",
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
        raise ValueError(f"no job is ever {state}; the states are {', '.join(get_args(State))}")
    if state is None:
        return [queue, error_queue(queue), done_queue(queue)]
    if state == "failed":
        return [error_queue(queue)]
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

    A page can be empty although more pages follow, because some states are filtered only here. Finished and cancelled
    jobs always come with their values, because only the value tells the two apart.
    """
    if state in {"finished", "cancelled"}:
        omit_values = False
    page = await client.page(
        queue, cursor, state=_TASK_STATES.get(state, ""), limit=limit, omit_values=omit_values
    )
    return JobPage([task for task in page.tasks if _is_in_state(task, state)], page.next)


def _is_in_state(task: Task, state: State | None) -> bool:
    """Return whether a task is in ``state``, for the states that the node's filter cannot distinguish."""
    if state in {"blocked", "scheduled"}:
        return bool(task.after) == (state == "blocked")
    if state in {"finished", "cancelled"}:
        return bool(header_of(task).get(CANCELLED)) == (state == "cancelled")
    return True
