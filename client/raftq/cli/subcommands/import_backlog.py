"""``raftq import taskmaster|perfectqueue``: import the pending tasks of another queue system into raftq."""

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import ERROR, OK
from raftq.cli.invocation import Invocation, connection_options, dry_run_option, table_options
from raftq.cli.printing.terminal import echo

if TYPE_CHECKING:
    from raftq.adapters.backlogs.importer import ImportCounts, PendingTask


class _ImportCommand(Subcommand):
    """A subcommand whose errors do not show the password of its source. The source's driver decides what is valid."""

    allow_extra_args = True  # click's error would quote them, and one could be "password=..."

    def invoke(self, ctx: click.Context) -> Any:
        from raftq.errors import RaftqError
        from raftq.safe_text.passwords import mask_credentials

        if ctx.args:
            raise click.UsageError("too many arguments: put a source with spaces in quotes", ctx)
        try:
            return super().invoke(ctx)
        except (click.ClickException, BrokenPipeError):
            raise
        except Exception as error:
            if isinstance(error, RaftqError) and error.code != "source_error":
                raise
            message = mask_credentials(str(error), ctx.params["source"])
            if message == str(error):
                raise
            raise RaftqError(" ".join(message.split()), code="source_error") from None


@click.command(
    "taskmaster",
    cls=_ImportCommand,
    examples=("raftq import taskmaster postgresql://user:password@db/shop",),
)
@click.argument("source", metavar="POSTGRESQL_URL")
@click.option("--table", default="taskmaster_jobs", show_default=True)
@dry_run_option
@table_options
@connection_options
@click.pass_obj
def taskmaster(invocation: Invocation, source: str, table: str) -> int:
    """Import the jobs in a table of Taskmaster into queues of the same names.

    Rejected jobs go to the dead-letter queues. Nothing is deleted in PostgreSQL. The command is safe to rerun: it skips
    what it has already imported.
    """
    from raftq.adapters.backlogs.tables import read_taskmaster

    return _import(invocation, read_taskmaster(source, table))


@click.command(
    "perfectqueue",
    cls=_ImportCommand,
    examples=("raftq import perfectqueue mysql://user:password@db/shop jobs",),
)
@click.argument("source", metavar="MYSQL_URL")
@click.argument("table")
@dry_run_option
@table_options
@connection_options
@click.pass_obj
def perfectqueue(invocation: Invocation, source: str, table: str) -> int:
    """Import the unfinished tasks in a table of PerfectQueue, each into the queue /TABLE/TYPE.

    Nothing is deleted in MySQL. The command is safe to rerun: it skips what it has already imported.
    """
    from raftq.adapters.backlogs.tables import read_perfectqueue

    return _import(invocation, read_perfectqueue(source, table))


def _import(invocation: Invocation, tasks: "Iterable[PendingTask]") -> int:
    """Import the tasks, and return the exit code. The table of counts is printed even after an error."""
    from raftq.adapters.backlogs.importer import import_items
    from raftq.cli.printing.columns import IMPORTED

    counts: dict[str, ImportCounts] = {}
    refused = Counter[str]()
    try:
        with invocation.client() as client:
            import_items(client, tasks, counts, refused, dry_run=invocation.dry_run)
    finally:
        invocation.printer.rows(IMPORTED, list(counts.values()))
        if invocation.dry_run:
            invocation.say("dry run, nothing was changed")
    for reason, count in refused.most_common():
        echo(f"{count} not imported: {reason}", err=True)
    return ERROR if refused else OK
