"""``raftq move``: move the tasks of a queue to another one."""

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import NOTHING, OK
from raftq.cli.invocation import Invocation, claimant_option, connection_options, dry_run_option
from raftq.cli.job_search import refuse_workflows


@click.command("move", cls=Subcommand, examples=("raftq move /shop/send_mail /shop/send_email",))
@click.argument("queue")
@click.argument("to")
@click.option("--force", is_flag=True, help="Also move workflows, with their journals.")
@dry_run_option
@claimant_option
@connection_options
@click.pass_obj
def command(invocation: Invocation, queue: str, to: str, *, force: bool) -> int:
    """Move all tasks of QUEUE to the queue TO, except claimed ones.

    Each task keeps its id, value, priority and due time, but loses its last error. Use it, for example, to move the
    jobs of a renamed function. Workflows are refused without --force.

    Keys and groups' pauses and plans stay behind: a moved job's key can be used again, and its
    group runs unless you have paused it in TO.
    """
    from raftq.cli.job_actions import run_bulk
    from raftq.cli.suggestions import warn_if_unknown_queue
    from raftq.wire.jobs import MoveTasksRequest

    if queue == to:
        raise click.UsageError("QUEUE and TO are the same.")
    with invocation.client() as client:
        if not force:
            refuse_workflows(client, queue, "Only a function with the same steps can continue them")
        first = client.tasks(queue, limit=1, omit_values=True)
        if first and first[0].origin:  # only tasks in a dead-letter queue have an origin
            raise click.UsageError(
                f"The tasks of {queue} have failed. Move them with: raftq requeue {queue} --all --to {to}"
            )
        request = MoveTasksRequest(queue=queue, to=to, force=force, dry_run=invocation.dry_run)
        count = run_bulk(invocation, client, request, f"moved to {to}").count
        if not first:
            warn_if_unknown_queue(invocation, client, queue)
        return OK if count else NOTHING
