"""``raftq rm``: delete tasks by id, or all tasks of a queue or a group."""

from typing import TYPE_CHECKING, Any

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import CONFLICT, NOTHING, OK
from raftq.cli.invocation import (
    Invocation,
    claimant_option,
    connection_options,
    mutation_options,
    yes_option,
)
from raftq.cli.job_search import filter_options, given, not_empty, refuse_workflows
from raftq.cli.suggestions import warn_if_unknown_path
from raftq.cli.targets import TARGET_HELP
from raftq.safe_text.command_line import command_line, options_of

if TYPE_CHECKING:
    from raftq import Client
    from raftq.wire.jobs import BulkReply, DeleteTasksRequest


@click.command(
    "rm",
    cls=Subcommand,
    epilog=TARGET_HELP,
    examples=(
        "raftq rm 4x2k9f01",
        "raftq rm --queue emails/err --dry-run",
        "raftq rm --queue emails/err --err 'no such mailbox'",
        "raftq rm /shop --group acme",
    ),
)
@click.argument("args", nargs=-1, metavar="[TARGET... | PATH]")
@click.option(
    "--queue", callback=not_empty, metavar="QUEUE", help="Delete every task of this queue."
)
@click.option(
    "--force",
    is_flag=True,
    help="Also delete workflows, without their compensations, and keep nothing for an undo.",
)
@filter_options()
@claimant_option
@yes_option
@mutation_options
@connection_options
@click.pass_obj
def command(
    invocation: Invocation,
    /,
    args: tuple[str, ...],
    queue: str | None,
    *,
    force: bool,
    **filters: Any,
) -> int:
    """Delete tasks. Tasks claimed by another client are refused, and so are workflows that have started and not ended.

    With --queue, the command first shows how many tasks it would delete, and asks for confirmation. Claimed tasks are
    kept, and so are those that are inserted or changed meanwhile. If the queue has the setting undo, the command
    prints how to restore the tasks. Any other deletion is final.

    With --group, it likewise deletes that group's jobs in all states, from the app or function
    PATH. An app's path includes the group's schedules. Unfinished workflows, their children and their
    cleanup are kept, and the command fails if any task remains.
    """
    from raftq.cli.job_actions import fields_of
    from raftq.cli.reports import report_count
    from raftq.cli.targets import parse_targets, resolve_versions
    from raftq.cli.undo_advice import outlook, report_ended_tasks
    from raftq.model.tasks import Delete
    from raftq.wire.jobs import DeleteTasksRequest

    group, filters = filters["group"], given(filters)
    if group and (len(args) + bool(queue) != 1 or "" in args):
        raise click.UsageError("Name one app, function or --queue with --group.")
    if bool(args) == bool(queue):
        raise click.UsageError("Name tasks, or a queue with --queue.")
    if filters and not (queue or group):
        raise click.UsageError(
            "--err and other filters choose among the tasks of a --queue or --group."
        )
    if (queue or group) and invocation.idempotency_key:
        option = "--queue" if queue else "--group"
        raise click.UsageError(f"{option} deletes in many requests: leave out --idempotency-key.")
    with invocation.client() as client:
        request = DeleteTasksRequest(force=force, **fields_of(client, filters))
        if queue:
            request.queue = queue
            report_ended_tasks(invocation, client, request)
        else:
            request.path = args[0]
        if group:
            return _purge_group(invocation, client, request)
        if queue:
            if not force:
                refuse_workflows(client, queue, "Deleting them skips their compensations")
            return _purge_queue(invocation, client, request)
        targets = resolve_versions(client, parse_targets(args))
        client.modify(
            deletes=[Delete(*target, force=force) for target in targets],
            dry_run=invocation.dry_run,
            idempotency_key=invocation.idempotency_key,
        )
        report_count(invocation, len(targets), "deleted")
        invocation.say(outlook(len(targets), 0))
        return OK


def _purge_group(invocation: Invocation, client: "Client", request: "DeleteTasksRequest") -> int:
    """Delete the tasks of a group after confirmation, and report those that remain."""
    from msgspec.structs import replace

    from raftq.cli.job_actions import run_bulk
    from raftq.cli.reports import report_count
    from raftq.cli.undo_advice import preview_deletion

    place, group = request.path or request.queue or "", request.group or ""
    found = run_bulk(invocation, client, replace(request, dry_run=True))
    if not (found.count or found.workflows or found.claimed):
        invocation.say(f"the group {group!r} has nothing to delete in {place}")
        warn_if_unknown_path(invocation, client, place)
        return NOTHING
    action = f"deleted from {place}"
    if invocation.dry_run or not found.count:
        report_count(invocation, found.count, action)
        preview_deletion(invocation, request, found)
        return _report_remaining(invocation, replace(found, count=0), request)
    tasks = "1 task" if found.count == 1 else f"{found.count} tasks"
    schedules = ", including any schedules there" if request.path else ""
    preview_deletion(invocation, request, found)
    invocation.confirm(f"Delete {tasks} of the group {group!r} in {place}{schedules}?")
    run_bulk(invocation, client, replace(request, before=found.before), action)
    # Count again, because a task can have moved to a queue that the deletion had passed.
    left = run_bulk(invocation, client, replace(request, dry_run=True))
    return _report_remaining(invocation, left, request)


def _report_remaining(
    invocation: Invocation, left: "BulkReply", request: "DeleteTasksRequest"
) -> int:
    """Say why tasks of a group remain, and return the exit code."""
    place = request.path or request.queue or ""
    cancel = command_line("raftq cancel", place, options=options_of(request.filters()))
    if left.workflows:
        invocation.say(
            f"unfinished workflows, children and cleanup jobs that remain: {left.workflows}. To end workflows: {cancel}"
            " (for dead-lettered ones, with --state failed). To skip their compensations, add --force."
            " Cleanup stays until it has run, or you cancel it by its id"
        )
    if left.claimed:
        invocation.say(
            f"running tasks that remain: {left.claimed}. Repeat this when they have ended"
        )
    if left.count:
        invocation.say(f"new or changed tasks that remain: {left.count}. Repeat this command")
    return CONFLICT if left.workflows or left.claimed or left.count else OK


def _purge_queue(invocation: Invocation, client: "Client", request: "DeleteTasksRequest") -> int:
    """Delete the unclaimed tasks of a queue after confirmation. Each batch is atomic, but the whole is not."""
    from msgspec.structs import replace

    from raftq.cli.job_actions import run_bulk
    from raftq.cli.reports import report_claimed, report_count
    from raftq.cli.undo_advice import preview_deletion
    from raftq.wire.jobs import BulkReply

    queue = request.queue or ""

    def count_tasks() -> BulkReply:
        """Count the unclaimed and the claimed tasks, and exclude from the request those that come later."""
        request.before = client.time()
        stats = client.queues(exact=[queue], limit=1)
        is_previewed = invocation.dry_run or not invocation.yes
        if stats and (is_previewed or request.filters()):  # dependents and filters need a scan
            return run_bulk(invocation, client, replace(request, dry_run=True))
        tasks, claimed = (stats[0].tasks, stats[0].claimed) if stats else (0, 0)
        return BulkReply(count=tasks - claimed, workflows=0, claimed=claimed, before=request.before)

    found = count_tasks()
    count, claimed = found.count, found.claimed
    if not count:
        invocation.say(f"nothing to delete in {queue}")
        report_claimed(invocation, claimed)
        return NOTHING
    if invocation.dry_run:
        report_count(invocation, count, f"deleted from {queue}")
        report_claimed(invocation, claimed)
    preview_deletion(invocation, request, found)
    if invocation.dry_run:
        return OK
    invocation.confirm(f"Delete {count} task{'' if count == 1 else 's'} of {queue}?")
    # The queue may have changed during the prompt.
    new_count = count if invocation.yes else count_tasks().count
    if new_count != count:
        invocation.say(
            f"nothing was deleted, because there are {new_count} such tasks now: run it again"
        )
        return CONFLICT
    run_bulk(invocation, client, request, f"deleted from {queue}")
    return OK
