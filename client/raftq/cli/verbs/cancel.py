"""``raftq cancel``: cancel tasks, even if a worker holds them."""

from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING

import click

from raftq.cli.commands import Verb
from raftq.cli.error_messages import NOTHING, OK
from raftq.cli.invocation import Invocation, connection_options, dry_run_option, yes_option
from raftq.cli.job_search import (
    ACTIVE_STATES,
    find_jobs,
    functions_under,
    has_workflows,
    may_be_function,
    pages_of,
    served_functions,
    state_options,
)
from raftq.cli.suggestions import warn_if_unknown_path

if TYPE_CHECKING:
    from raftq import AsyncClient, Client, Task
    from raftq.jobs.cancel_and_rerun import Decision
    from raftq.jobs.job_state import State


@click.command(
    "cancel",
    cls=Verb,
    examples=(
        "raftq cancel 4x2k9f01",
        "raftq cancel /shop/report --scheduled --dry-run",
        "raftq cancel /shop --all",
    ),
)
@click.argument("args", nargs=-1, required=True, metavar="ID... | PATH")
@click.option(
    "--all", "everything", is_flag=True, help="All unfinished jobs of an app or function."
)
@state_options(ACTIVE_STATES)
@dry_run_option
@yes_option
@connection_options
@click.pass_obj
def command(
    invocation: Invocation,
    args: tuple[str, ...],
    state: "State | None",
    *,
    everything: bool,
) -> int:
    """Cancel tasks by their ids, or the jobs of an app or function, even while a worker runs them.

    The worker notices when it next renews the lease, and stops the work. A synchronous function can only be stopped
    while it runs Python code, so a blocking call in a library finishes first. Completed work is not rolled back.

    A job is kept as cancelled, and the jobs that need its success are cancelled too. A workflow first finishes its running
    steps, and runs its compensations. Any other task is deleted if a worker holds it, or if its queue is not named
    APP/FUNCTION.
    """
    from raftq.cli.reports import report_count

    if (everything or state) and len(args) > 1:
        raise click.UsageError("Name one app or function with --all or a state.")
    with invocation.client() as client:
        if everything or state:
            cancelled = _cancel_matching(invocation, client, args[0], state)
        elif invocation.dry_run:
            tasks = client.tasks(id=args, limit=len(args), omit_values=True)
            cancelled = sum(_cancellation(task, set()) is not None for task in tasks)
        else:
            cancelled = sum(map(_Canceller(client).cancel, args))
    report_count(invocation, cancelled, "cancelled")
    return OK if cancelled else NOTHING


def _cancel_matching(
    invocation: Invocation, client: "Client", path: str, state: "State | None"
) -> int:
    """Count the matching jobs under ``path``, ask for confirmation, and cancel them. Return their number."""
    count = sum(map(len, _job_pages(client, path, state)))
    if not count:
        warn_if_unknown_path(invocation, client, path)
    if invocation.dry_run or not count:
        return count
    jobs = "1 job" if count == 1 else f"{count} jobs"
    invocation.confirm(f"Cancel {jobs} of {path}?")
    # Cancel blocked jobs first. Those that wait for any end could otherwise start.
    states: list[State | None] = [state] if state else ["blocked", None]
    canceller = _Canceller(client)
    return sum(
        canceller.cancel_all(tasks)
        for job_state in states
        for tasks in _job_pages(client, path, job_state)
    )


def _job_pages(client: "Client", path: str, state: "State | None") -> Iterator[Sequence["Task"]]:
    """Yield pages of the jobs in ``state``. With None, list whole queues, so that a change of state hides no job."""
    if state:
        yield from find_jobs(client, path, state)
        return
    for queue in functions_under(client, path):
        yield from pages_of(client, queue, None)


class _Canceller:
    """Cancels tasks, and asks the cluster only once which functions its workers run."""

    def __init__(self, client: "Client") -> None:
        self._client = client
        self._has_workflows: dict[str, bool] = {}  # by the queue of a function

    def cancel_all(self, tasks: Sequence["Task"]) -> int:
        """Cancel tasks and return how many.

        Claimed and blocked tasks, and workflows, are cancelled individually. All others are cancelled in one request.
        """
        from raftq import Change, DependencyError
        from raftq.jobs.cancel_and_rerun import DELETE

        idle: list[Task] = []
        others: list[Task] = []
        for task in tasks:
            (others if task.claimant or task.after or self._is_workflow(task) else idle).append(
                task
            )
        decisions = [(task, _cancellation(task, self._job_queues)) for task in idle]
        changes = [decision for _, decision in decisions if isinstance(decision, Change)]
        deletes = [task for task, decision in decisions if decision == DELETE]
        try:
            if changes or deletes:
                self._client.modify(changes=changes, deletes=deletes)
        except DependencyError:  # one of them has changed, so none was cancelled
            return sum(self.cancel(task.id) for task in tasks)
        return len(changes) + len(deletes) + sum(self.cancel(task.id) for task in others)

    def cancel(self, id_: str) -> bool:
        """Cancel one task. Return False if it is gone, has finished or was already cancelled."""
        from raftq import NotFound
        from raftq.client.sync_client import run_on
        from raftq.jobs.cancel_and_rerun import change_held

        decide = partial(_cancellation, job_queues=self._job_queues, now_ms=self._client.time())

        async def cancel_task(client: "AsyncClient") -> bool:
            return await change_held(client, partial(client.task, id_), decide) is not None

        try:
            if self._is_workflow(self._client.task(id_)):
                return self._client.cancel_workflow(id=id_).accepted
            return run_on(self._client, cancel_task)
        except NotFound:
            return False

    def _is_workflow(self, task: "Task") -> bool:
        from raftq.jobs.listing import queue_of_function

        queue = queue_of_function(task.queue)
        if queue not in self._has_workflows:
            self._has_workflows[queue] = has_workflows(self._client, queue)
        return self._has_workflows[queue]

    @cached_property
    def _job_queues(self) -> set[str]:
        return served_functions(self._client)


def _cancellation(task: "Task", job_queues: set[str], now_ms: int = 0) -> "Decision":
    """Return what ``change_held`` should do to cancel a task. Without ``now_ms``, no lease counts as expired.

    A task that has finished or was cancelled is left alone. The cluster ends a job as soon as no worker holds it. Any
    other task is deleted, because its worker stops only when the task is gone.
    """
    from raftq.jobs.cancel_and_rerun import DELETE
    from raftq.jobs.job_state import DONE_SUFFIX, ON_REQUEST, is_held
    from raftq.jobs.listing import queue_of_function

    if task.cancelled or task.queue.endswith(DONE_SUFFIX):
        return None
    queue = queue_of_function(task.queue)
    is_job = task.key or task.after_needs or queue in job_queues
    # Without a worker, a job looks like any task. If it were deleted, a later job would count it as succeeded.
    may_be_job = may_be_function(queue) and not is_held(task, queue, now_ms)
    return task.change(cancel=ON_REQUEST) if is_job or may_be_job else DELETE
