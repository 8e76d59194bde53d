"""``raftq peek``: show tasks of a queue without claiming them."""

import click

from raftq.cli.commands import Subcommand
from raftq.cli.invocation import Invocation, connection_options, table_options
from raftq.cli.suggestions import warn_if_unknown_queue


@click.command(
    "peek", cls=Subcommand, examples=("raftq peek emails", "raftq peek emails/err -o json")
)
@click.argument("queue")
@click.option("--limit", type=click.IntRange(1, 10_000), default=10, show_default=True)
@table_options
@connection_options
@click.pass_obj
def command(invocation: Invocation, queue: str, limit: int) -> None:
    """Show some tasks of QUEUE with their values, without claiming them."""
    from raftq.cli.columns import TASKS

    printer = invocation.printer
    with invocation.client() as client:
        tasks = client.tasks(queue=queue, limit=limit)
        now_ms = client.time() if printer.is_table else 0
        printer.rows(TASKS, tasks, now_ms=now_ms)
        if not tasks:
            warn_if_unknown_queue(invocation, client, queue)
