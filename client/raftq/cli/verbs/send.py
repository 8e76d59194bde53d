"""``raftq send``: send a signal, which a job awaits with ``job.wait_for(NAME)``."""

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
@connection_options
@click.pass_obj
def command(invocation: Invocation, id_: str, name: str, value: str) -> int:
    """Send the signal NAME to a job, even before the job waits for it. Each signal can be sent once.

    VALUE is JSON or plain text, by default true. The exit code is 4 if the signal was already sent, or the job has
    ended.
    """
    from raftq.cli.verbs.put import parse_value
    from raftq.client.sync_client import run_on
    from raftq.jobs.listing import queue_of_function
    from raftq.jobs.workflows.signals import send, step_of

    answer = parse_value(value.encode())
    is_plain_text = answer == value  # it is not JSON, such as no or False
    if is_plain_text and value.lower() in {"false", "none", "no", "n"}:
        raise click.UsageError(
            f"{value} would be a string, which a job treats as true: write false, or '\"{value}\"' for the text."
        )
    with invocation.client() as client:
        job = client.task(id_)
        queue = queue_of_function(job.queue)
        is_asked = step_of(job, name) is not None  # a signal is stored as a step
        is_sent = run_on(
            client,
            lambda async_client: send(
                async_client, lambda: async_client.task(id_), queue, name, answer
            ),
        )
    if not is_sent:
        click.echo("the signal was already sent, or the job has ended", err=True)
        return NOTHING
    click.echo("sent" if is_asked else f"sent; the job is not waiting for {name!r} yet", err=True)
    return OK
