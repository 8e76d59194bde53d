"""``raftq rm``: delete tasks by id, or all tasks of a queue."""

from typing import TYPE_CHECKING

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import CONFLICT, NOTHING, OK
from raftq.cli.invocation import (
    Invocation,
    claimant_option,
    connection_options,
    error_filter_options,
    mutation_options,
    yes_option,
)
from raftq.cli.job_search import refuse_workflows
from raftq.cli.targets import TARGET_HELP

if TYPE_CHECKING:
    from raftq import Client
    from raftq.client.async_client import ErrorFilter


@click.command(
    "rm",
    cls=Subcommand,
    epilog=TARGET_HELP,
    examples=(
        "raftq rm 4x2k9f01",
        "raftq rm --queue emails/err --dry-run",
        "raftq rm --queue emails/err --err 'no such mailbox'",
    ),
)
@click.argument("args", nargs=-1, metavar="[TARGET...]")
@click.option("--queue", metavar="QUEUE", help="Delete every task of this queue.")
@click.option("--force", is_flag=True, help="Also delete workflows, without their compensations.")
@error_filter_options
@claimant_option
@yes_option
@mutation_options
@connection_options
@click.pass_obj
def command(
    invocation: Invocation,
    args: tuple[str, ...],
    queue: str | None,
    errors: "ErrorFilter",
    *,
    force: bool,
) -> int:
    """Delete tasks. Tasks that another client has claimed are refused, and so are workflows that have started and not ended.

    With --queue, the command first shows how many tasks it would delete, and asks for confirmation. Claimed tasks are
    kept, and so are those that are inserted or changed meanwhile.
    """
    from raftq.cli.reports import report_count
    from raftq.cli.targets import parse_targets, resolve_versions
    from raftq.model.tasks import Delete

    if bool(args) == bool(queue):
        raise click.UsageError("Name tasks, or a queue with --queue.")
    if (errors.substring or errors.short_error) and not queue:
        raise click.UsageError("--err and --error choose among the tasks of a --queue.")
    if queue and invocation.idempotency_key:
        raise click.UsageError("--queue deletes in many requests: leave out --idempotency-key.")
    with invocation.client() as client:
        if queue:
            if not force:
                refuse_workflows(client, queue, "Deleting them skips their compensations")
            return _purge_queue(invocation, client, queue, errors, force=force)
        targets = resolve_versions(client, parse_targets(args))
        client.modify(
            deletes=[Delete(*target, force=force) for target in targets],
            dry_run=invocation.dry_run,
            idempotency_key=invocation.idempotency_key,
        )
        report_count(invocation, len(targets), "deleted")
        return OK


def _purge_queue(
    invocation: Invocation, client: "Client", queue: str, errors: "ErrorFilter", *, force: bool
) -> int:
    """Delete the unclaimed tasks of a queue after confirmation. Each batch is atomic, but the whole is not."""
    from msgspec.structs import replace

    from raftq.cli.job_actions import run_bulk
    from raftq.cli.reports import report_count
    from raftq.wire.jobs import DeleteTasksRequest

    err, error = errors
    request = DeleteTasksRequest(queue=queue, err=err, error=error, force=force)

    def count_deletable() -> int:
        """Count the tasks, and exclude from the request those that come later."""
        request.before = client.time()
        stats = client.queues(exact=[queue], limit=1)
        unclaimed_count = stats[0].tasks - stats[0].claimed if stats else 0
        if unclaimed_count and (err or error):  # a filter needs a scan
            return run_bulk(invocation, client, replace(request, dry_run=True))
        return unclaimed_count

    count = count_deletable()
    if not count:
        invocation.say(f"nothing to delete in {queue}")
        return NOTHING
    if invocation.dry_run:
        report_count(invocation, count, f"deleted from {queue}")
        return OK
    invocation.confirm(f"Delete {count} task{'' if count == 1 else 's'} of {queue}?")
    # The queue may have changed during the prompt.
    new_count = count if invocation.yes else count_deletable()
    if new_count != count:
        invocation.say(
            f"nothing was deleted, because there are {new_count} such tasks now: run it again"
        )
        return CONFLICT
    run_bulk(invocation, client, request, f"deleted from {queue}")
    return OK
