"""``raftq queues``: list queues. Its subcommands change their settings."""

from typing import Final, Literal

import click
from click.core import ParameterSource

from raftq.cli.commands import Entry, LazyGroup
from raftq.cli.invocation import Invocation, connection_options, table_options
from raftq.cli.job_search import given
from raftq.wire.names import done_queue, role_of, work_queue_of

MAX_QUEUES: Final = 100_000  # the most queues that one request can list
_SUBCOMMANDS: Final = {
    "Settings": {
        "settings": Entry("queue_settings:show", "List the settings"),
        "set": Entry("queue_settings:change", "Change settings, such as the order or the lease"),
        "pause": Entry("queue_settings:pause", "Stop claims from queues"),
        "resume": Entry("queue_settings:resume", "Allow claims again"),
    }
}


def is_internal(queue: str) -> bool:
    """Return whether a queue only stores the kept jobs of another queue, or the schedules of an app."""
    return queue == done_queue(work_queue_of(queue)) or role_of(queue) == "schedules"


@click.command(
    "queues",
    cls=LazyGroup,
    sections=_SUBCOMMANDS,
    examples=(
        "raftq queues",
        "raftq queues --prefix mail/ -o json",
        "raftq queues --sort tasks --limit 10",
        "raftq queues pause 'mail/*'",
        "raftq queues set jobs --order fifo --lease 5m",
    ),
    invoke_without_command=True,
)
@click.option("--prefix", multiple=True, metavar="TEXT", help="Only names with this prefix.")
@click.option("--exact", multiple=True, metavar="QUEUE", help="Only this queue; repeatable.")
@click.option(
    "--sort",
    type=click.Choice(("name", "tasks")),
    default="name",
    show_default=True,
    help="Sort by name, or by the number of tasks with the largest queue first.",
)
@click.option("--limit", type=click.IntRange(1, MAX_QUEUES), default=1_000, show_default=True)
@click.option(
    "--all", "everything", is_flag=True, help="Also the queues of kept jobs and of schedules."
)
@table_options
@connection_options
@click.pass_context
def command(
    ctx: click.Context,
    prefix: tuple[str, ...],
    exact: tuple[str, ...],
    sort: Literal["name", "tasks"],
    limit: int,
    *,
    everything: bool,
) -> None:
    """List the queues that have tasks, and how many of these are waiting, running and delayed."""
    from raftq.cli.printing.columns import QUEUES

    if ctx.invoked_subcommand is not None:
        if {*map(ctx.get_parameter_source, ctx.params)} != {ParameterSource.DEFAULT}:
            raise click.UsageError(
                "--prefix, --exact, --sort, --limit and --all cannot precede a subcommand."
            )
        return
    invocation = ctx.ensure_object(Invocation)
    printer = invocation.printer
    names = given({"prefix": list(prefix), "exact": list(exact)})
    with invocation.client() as client:
        queues = client.queues(**names, sort=sort, limit=limit)
        if len(queues) == limit < MAX_QUEUES:  # there may be more
            queues = client.queues(**names, sort=sort, limit=MAX_QUEUES)
        queues = [
            queue
            for queue in queues
            if everything or queue.name in exact or not is_internal(queue.name)
        ]
        now_ms = client.time() if printer.is_table else 0  # only tables show ages
        printer.rows(QUEUES, queues[:limit], now_ms=now_ms, total=len(queues), limit=MAX_QUEUES)
