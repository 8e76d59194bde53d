"""``raftq fork``: run a workflow again from one of its steps."""

import click

from raftq.cli.commands import Verb
from raftq.cli.invocation import Invocation, connection_options, dry_run_option, yes_option


@click.command(
    "fork",
    cls=Verb,
    examples=("raftq fork 4x2k9f01 --step 3", "raftq fork 4x2k9f01 --step 1 --dry-run"),
)
@click.argument("id_", metavar="ID")
@click.option(
    "--step",
    type=click.IntRange(min=1),
    required=True,
    help="The first step that runs again; raftq get ID shows the numbers.",
)
@dry_run_option
@yes_option
@connection_options
@click.pass_obj
def command(invocation: Invocation, id_: str, step: int) -> None:
    """Run a workflow that has ended or failed again, as a new workflow, and print its id.

    The new workflow has no key. It reuses the results before --step, and repeats all other steps with new idempotency
    keys. The command first names these steps, and asks for confirmation.
    """
    from raftq.cli.workflow_details import repeated_steps
    from raftq.errors import NotFound

    with invocation.client() as client:
        found = client.workflows(id=id_)
        if not found:
            raise NotFound(f"there is no workflow {id_}")
        (workflow,) = found
        if workflow.state not in ("finished", "failed", "cancelled"):
            raise click.UsageError(f"{id_} has not ended: cancel it first.")
        if step > len(workflow.steps):
            raise click.UsageError(f"There is no step {step}: {id_} has {len(workflow.steps)}.")
        if 0 < (undone := workflow.first_undone) < step:
            raise click.UsageError(f"Step {undone} was undone: fork at step {undone} or earlier.")
        steps = workflow.steps[step - 1 :]
        invocation.say(repeated_steps((it.number, it.name or it.kind) for it in steps))
        if invocation.dry_run:
            invocation.say("dry run, nothing was changed")
            return
        invocation.confirm(f"Run {id_} again from step {step}?")
        click.echo(client.fork_workflow(id_, step))
