"""``raftq send``: send a signal, which a workflow awaits with ``flow.receive(NAME)``."""

import click

from raftq.cli.commands import Verb
from raftq.cli.error_messages import NOTHING, OK
from raftq.cli.invocation import Invocation, connection_options


@click.command(
    "send",
    cls=Verb,
    examples=(
        "raftq send 4x2k9f01 approval true",
        """raftq send 4x2k9f01 decision '{"refund": 20}'""",
    ),
)
@click.argument("id_", metavar="ID")
@click.argument("name")
@click.argument("value", default="true")
@click.option(
    "--id", "signal_id", default="", help="Of signals with this id, only the first counts."
)
@connection_options
@click.pass_obj
def command(invocation: Invocation, id_: str, name: str, value: str, signal_id: str) -> int:
    """Send the signal NAME to a workflow, even before it waits for it.

    VALUE is JSON or plain text, by default true. The exit code is 4 if the workflow has ended.
    """
    from raftq.cli.job_search import has_workflows
    from raftq.cli.verbs.put import parse_value
    from raftq.client.sync_client import run_on
    from raftq.jobs.listing import queue_of_function
    from raftq.workflows.handles import signal_event
    from raftq.workflows.store import post

    answer = parse_value(value.encode())
    is_plain_text = answer == value  # it is not JSON, such as no or False
    if is_plain_text and value.lower() in {"false", "none", "no", "n"}:
        raise click.UsageError(
            f"{value} would be a string, which a workflow treats as true: write false, or '\"{value}\"' for the text."
        )
    with invocation.client() as client:
        queue = queue_of_function(client.task(id_).queue)
        if not has_workflows(client, queue):
            raise click.UsageError(
                f"Only workflows take signals. {queue} is not a workflow, or no worker has run it yet."
            )
        try:
            signal = signal_event(name, answer, signal_id, client.claimant)
        except ValueError as error:
            raise click.UsageError(f"{error}.") from None
        is_sent = run_on(client, lambda async_client: post(async_client, queue, id_, signal))
    click.echo("sent" if is_sent else "the workflow has ended", err=True)
    return OK if is_sent else NOTHING
