"""``raftq requeue``: move failed tasks back to the queues in which they failed."""

from functools import partial
from typing import TYPE_CHECKING

import click

from raftq.cli.commands import Verb
from raftq.cli.error_messages import NOTHING, OK
from raftq.cli.invocation import (
    Invocation,
    claimant_option,
    connection_options,
    dry_run_option,
    error_filter_options,
)
from raftq.cli.job_search import MOVE_LOSES_JOURNAL, has_workflows, refuse_workflows
from raftq.cli.suggestions import warn_if_unknown_path

if TYPE_CHECKING:
    from raftq import Client
    from raftq.client.async_client import ErrorFilter


@click.command(
    "requeue",
    cls=Verb,
    examples=(
        "raftq requeue 4x2k9f01",
        "raftq requeue emails/err --all",
        "raftq requeue /shop --err 'Connection refused' --dry-run",
        "raftq requeue emails/err --all --to emails/slow",
    ),
)
@click.argument("args", nargs=-1, required=True, metavar="ID... | QUEUE")
@click.option("--all", "everything", is_flag=True, help="All tasks that have failed in QUEUE.")
@error_filter_options
@click.option("--to", default="", metavar="QUEUE", help="Move them to this queue instead.")
@dry_run_option
@claimant_option
@connection_options
@click.pass_obj
def command(
    invocation: Invocation,
    args: tuple[str, ...],
    errors: "ErrorFilter",
    to: str,
    *,
    everything: bool,
) -> int:
    """Move failed tasks back to the queues in which they failed, and run them again.

    Their failure counts are reset to 0. An id can also be a finished or cancelled job.
    Ids are requeued atomically. QUEUE is a dead-letter queue, or
    the path of an app or function; its claimed tasks are skipped. With a path, jobs that are waiting for a retry also
    run immediately. A workflow resumes at its failed step; if that is not possible, use raftq fork.
    """
    from raftq.cli.reports import report_count

    by_queue = everything or errors.substring or errors.short_error
    if by_queue and len(args) > 1:
        raise click.UsageError("Name one queue with --all, --err or --error.")
    with invocation.client() as client:
        if by_queue:
            count = _requeue_all(invocation, client, args[0], errors, to)
            if not count:
                warn_if_unknown_path(invocation, client, args[0])
        else:
            count = _requeue_ids(invocation, client, args, to)
        report_count(invocation, count, "requeued")
        return OK if count else NOTHING


def _requeue_ids(invocation: Invocation, client: "Client", ids: tuple[str, ...], to: str) -> int:
    from raftq.client.async_client import requeue_tasks
    from raftq.client.sync_client import run_on

    _reject_queue_name(client, ids[0])
    _announce_workflows(invocation, client, ids, to)
    if not to and (count := _requeue_with_ended_jobs(invocation, client, ids)):
        return count
    if invocation.dry_run:
        return run_on(client, partial(requeue_tasks, ids=ids, to=to, dry_run=True))
    return client.requeue(id=ids, to=to)


def _announce_workflows(
    invocation: Invocation, client: "Client", ids: tuple[str, ...], to: str
) -> None:
    """Say which steps of each failed workflow run again. Refuse what would bypass a journal."""
    from raftq.cli.workflow_details import repeated_steps
    from raftq.jobs.listing import queue_of_function

    tasks = client.tasks(id=ids, limit=len(ids), omit_values=True)
    functions = {queue_of_function(task.queue) for task in tasks}
    of_workflows = {queue for queue in functions if has_workflows(client, queue)}
    for task in tasks:
        if (queue := queue_of_function(task.queue)) not in of_workflows:
            continue
        if to not in ("", queue):
            refuse_workflows(client, [queue], MOVE_LOSES_JOURNAL)
        for workflow in client.workflows(id=task.id):
            if workflow.requeue_refusal:
                raise click.UsageError(workflow.requeue_refusal)
            steps = [(it.number, it.name) for it in workflow.steps if it.number in workflow.repeats]
            invocation.say(f"{task.id}: {repeated_steps(steps)}")


def _requeue_with_ended_jobs(invocation: Invocation, client: "Client", ids: tuple[str, ...]) -> int:
    """If one of the ids is a finished or cancelled job, requeue all as ``Job.requeue`` does. Return their number."""
    from raftq.cli.targets import read_tasks
    from raftq.jobs.cancel_and_rerun import requeued
    from raftq.jobs.job_state import DONE_SUFFIX
    from raftq.jobs.listing import queue_of_function

    listed = client.tasks(id=ids, limit=len(ids), omit_values=True)
    if not any(task.queue.endswith(DONE_SUFFIX) for task in listed):
        return 0
    now_ms, tasks = client.time(), read_tasks(client, ids, omit_values=False)
    wanted = [
        requeued(task, task.origin or queue_of_function(task.queue), now_ms) for task in tasks
    ]
    changes = [change for change in wanted if change is not None]
    return len(client.modify(changes=changes, dry_run=invocation.dry_run).changed)


def _requeue_all(
    invocation: Invocation, client: "Client", name: str, errors: "ErrorFilter", to: str
) -> int:
    """Requeue the tasks of a dead-letter queue, or the failed and retrying jobs of an app or function. Return the count."""
    from raftq.cli.job_search import functions_under
    from raftq.model.tasks import DEAD_LETTER_QUEUE_SUFFIX, dead_letter_queue

    first = client.tasks(name, limit=1, omit_values=True)
    # A dead-letter queue can have any name, but only its tasks have an origin.
    is_dead_letter_queue = name.endswith(DEAD_LETTER_QUEUE_SUFFIX) or (first and first[0].origin)
    functions = [] if is_dead_letter_queue else functions_under(client, name)
    if not functions:
        return _requeue_failed(invocation, client, name, errors, to)
    return sum(
        _requeue_failed(invocation, client, dead_letter_queue(queue), errors, to)
        + _retry_now(invocation, client, queue, errors, to)
        for queue in functions
    )


def _requeue_failed(
    invocation: Invocation, client: "Client", queue: str, errors: "ErrorFilter", to: str
) -> int:
    from raftq.client.async_client import skipped_workflows
    from raftq.client.bulk import unclaimed
    from raftq.jobs.listing import queue_of_function

    if to not in ("", queue_of_function(queue)):
        refuse_workflows(client, [queue], MOVE_LOSES_JOURNAL)
    if invocation.dry_run or has_workflows(client, queue_of_function(queue)):
        pages = unclaimed(client, queue, errors)
        needs_fork = [task.reason_code == "needs_fork" for tasks in pages for task in tasks]
        if any(needs_fork):
            invocation.say(skipped_workflows(sum(needs_fork), queue, errors))
        if invocation.dry_run or all(needs_fork):
            return needs_fork.count(False)
    return client.requeue(queue, err=errors.substring, error=errors.short_error, to=to)


def _retry_now(
    invocation: Invocation, client: "Client", queue: str, errors: "ErrorFilter", to: str
) -> int:
    from raftq.cli.job_search import pages_of
    from raftq.client.async_client import awaits_retry, retry_now
    from raftq.client.sync_client import run_on

    if invocation.dry_run:
        pages = pages_of(client, queue, "retrying")
        return sum(awaits_retry(task, errors) for tasks in pages for task in tasks)
    return run_on(client, lambda async_client: retry_now(async_client, queue, errors, to))


def _reject_queue_name(client: "Client", name: str) -> None:
    """Raise a usage error with a hint if ``name`` names a queue or an app instead of a task."""
    from raftq.cli.job_search import functions_under

    if client.queues(exact=name) or functions_under(client, name):
        raise click.UsageError(
            f"{name} is a queue or an app, not a task. Add --all, or --err TEXT: raftq requeue {name} --all"
        )
