"""``raftq trace``: list the live and the ended jobs that have a header."""

from typing import Any, Final

import click

from raftq.cli.commands import Subcommand
from raftq.cli.invocation import Invocation, connection_options, table_options
from raftq.cli.job_search import not_empty
from raftq.cli.option_types import DURATION, PAST_MOMENT
from raftq.cli.subcommands.history import say_gaps

MAX_WAIT_S: Final = 300


def _name_and_value(_context: click.Context, _argument: click.Parameter, text: str) -> str:
    if text.find("=") < 1:
        raise click.BadParameter(f"{text!r} is not a header's name and value, such as order=123.")
    return text


def _search_time(_context: click.Context, _option: click.Parameter, wait_s: float) -> float:
    if not 0 < wait_s <= MAX_WAIT_S:
        raise click.BadParameter("it must be above 0, and at most 5m.")
    return wait_s


@click.command(
    "trace",
    cls=Subcommand,
    examples=("raftq trace order=123", "raftq trace order=123 --path /shop --since 2d"),
)
@click.argument("header", metavar="NAME=VALUE", callback=_name_and_value)
@click.option("--path", callback=not_empty, help="Only the jobs of this app or function.")
@click.option(
    "--since", type=PAST_MOMENT, help="Leave out the jobs that ended before: 2d, or a time."
)
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    default=1_000,
    show_default=True,
    help="Maximum number of jobs.",
)
@click.option(
    "--wait",
    type=DURATION,
    callback=_search_time,
    default="20s",
    show_default=True,
    help="How long to search, up to 5m.",
)
@table_options
@connection_options
@click.pass_obj
def command(invocation: Invocation, /, header: str, path: str | None, **options: Any) -> None:
    """List all jobs, workflows and messages with exactly this header, live or ended, the oldest first.

    Children, follow-ups and the jobs of subscribers inherit headers. Ended jobs
    are listed for as long as they are kept, or the job history has them.
    """
    from msgspec import UNSET

    from raftq.cli.printing.columns import TRACED_JOBS

    with invocation.client() as client:
        found = client.jobs.trace(header, path=path or UNSET, **options)
    invocation.printer.rows(TRACED_JOBS, found.jobs)
    if found.more and len(found.jobs) == options["limit"]:
        invocation.say("there are more; --limit N shows them")
    elif found.more:
        invocation.say(
            "there may be more: the search ran out of time; add --path or --since, or raise --wait"
        )
    say_gaps(invocation, found.gaps)
