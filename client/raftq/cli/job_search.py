"""Find the jobs that a command line selects: those of an app or a function, filtered by state, error and text."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

if TYPE_CHECKING:
    from raftq import Client, Task
    from raftq.jobs.job_state import State

    # A column of ``raftq jobs``: a job state, except that scheduled jobs with an error count as "retrying".

Command = TypeVar("Command", bound=Callable[..., Any])

# Suffix of the queue that holds an app's schedules, which are not jobs.
SCHEDULES: Final = "/schedules"
MOVE_LOSES_JOURNAL: Final = "Its workflows cannot move without their journals."
ACTIVE_STATES: Final[dict["State", str]] = {
    "blocked": "waiting for other jobs",
    "scheduled": "due later",
    "retrying": "waiting for their next attempt",
    "waiting": "ready to run",
    "running": "being run by a worker",
}
FINAL_STATES: Final[dict["State", str]] = {
    "failed": "dead-lettered after their last attempt",
    "finished": "kept with their results",
    "cancelled": "cancelled and still kept",
}


def state_options(states: dict["State", str]) -> Callable[[Command], Command]:
    """Add a flag for each state."""

    def add(function: Command) -> Command:
        for state, meaning in reversed(states.items()):
            text = f"Only jobs that are {meaning}."
            function = click.option(f"--{state}", "state", flag_value=state, help=text)(function)
        return function

    return add


def may_be_function(queue: str) -> bool:
    """Return whether a queue's name has the form APP/FUNCTION, which queues of jobs have."""
    return "/" in queue.strip("/")


def served_functions(client: "Client") -> set[str]:
    """Return the queues of the functions that workers run.

    A worker of jobs differs from other workers in that it also claims from its app's queue of schedules.
    """
    from raftq.cli.suggestions import served_queues

    served = served_queues(client)
    schedules = {name for name in served if name.endswith(SCHEDULES)}
    return {
        name for name in served - schedules if f"{name.rpartition('/')[0]}{SCHEDULES}" in schedules
    }


def has_workflows(client: "Client", queue: str) -> bool:
    """Return whether a function has workflows that have not ended."""
    from raftq.errors import InvalidRequest, PermissionDenied

    try:
        return bool(
            client.workflows(queue, limit=1) or client.workflows(queue, state="failed", limit=1)
        )
    except (InvalidRequest, PermissionDenied):
        return False  # not a function's name, or one that the token cannot read


def refuse_workflows(client: "Client", queues: Iterable[str], reason: str) -> None:
    """Raise a usage error if one of the queues has workflows. ``reason`` says what the command would do to them."""
    from raftq.jobs.listing import queue_of_function

    for function in sorted(set(map(queue_of_function, queues))):
        if may_be_function(function) and has_workflows(client, function):
            raise click.UsageError(
                f"{function} is a workflow function. {reason} To end a workflow: raftq cancel ID"
            )


def functions_under(client: "Client", path: str) -> list[str]:
    """Return the queues of an app's functions, or of one function. "shop" also finds /shop; "" means all."""
    from raftq.jobs.listing import count_jobs

    spellings = [path.rstrip("/"), f"/{path.strip('/')}"] if path else []  # shop and /shop
    queues = client.queues(prefix=spellings, limit=100_000)  # the most that a node lists
    names = [counts.name for counts in count_jobs(queues)]  # QUEUE/err counts as QUEUE
    names = [name for name in names if not name.endswith(SCHEDULES)]
    if not path:
        return [name for name in names if may_be_function(name)]
    # Compare whole path segments: /shop contains /shop/report, but not /shopping/report.
    folders = tuple(f"{prefix}/" for prefix in spellings)
    return [name for name in names if f"{name}/".startswith(folders)]


def find_jobs(
    client: "Client",
    path: str,
    state: "State | None",
    err: str = "",
    text: str = "",
    *,
    omit_values: bool = True,
) -> Iterator[list["Task"]]:
    """Yield pages of the jobs under ``path`` that are in ``state``, or in any state if it is None.

    Only jobs whose last error contains ``err`` and whose arguments contain ``text`` are included.
    """
    from raftq.jobs.listing import queues_for_state

    for queue in functions_under(client, path):
        for task_queue in queues_for_state(queue, state):
            for tasks in pages_of(client, task_queue, state, omit_values=omit_values and not text):
                matching = [
                    task for task in tasks if err in task.err and _arguments_contain(task, text)
                ]
                if matching:
                    yield matching


def _arguments_contain(task: "Task", text: str) -> bool:
    """Return whether ``text`` occurs in a job's arguments, as ``raftq jobs`` prints them."""
    from raftq.cli.columns import value_text
    from raftq.cli.documents import job_document

    return not text or text in value_text(job_document(task)["arguments"])


def pages_of(
    client: "Client", queue: str, state: "State | None", *, omit_values: bool = True
) -> Iterator[Sequence["Task"]]:
    """Yield pages of the jobs in the queue ``queue`` that are in ``state``, or in any state if it is None."""
    from raftq.client.async_client import FIRST
    from raftq.client.sync_client import run_on
    from raftq.jobs.listing import page_of_jobs

    cursor = FIRST
    while cursor:
        fetch_page = partial(
            page_of_jobs, queue=queue, state=state, cursor=cursor, omit_values=omit_values
        )
        tasks, cursor = run_on(client, fetch_page)
        yield tasks
