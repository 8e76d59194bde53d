"""``raftq cancel``: cancel tasks, even if a worker holds them."""

from typing import TYPE_CHECKING, Any

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import NOTHING, OK, USAGE
from raftq.cli.invocation import Invocation, connection_options, dry_run_option, yes_option
from raftq.cli.job_search import ACTIVE_STATES, filter_options, given
from raftq.cli.suggestions import warn_if_unknown_path
from raftq.cli.targets import resolve_ids

if TYPE_CHECKING:
    from raftq import Client
    from raftq.wire.jobs import CancelRequest


@click.command(
    "cancel",
    cls=Subcommand,
    examples=(
        "raftq cancel 4x2k9f01",
        "raftq cancel /shop/report --state scheduled --dry-run",
        "raftq cancel /shop --group acme",
        "raftq cancel /crawler --key-prefix crawl-7/",
        "raftq cancel /shop --all",
    ),
)
@click.argument("args", nargs=-1, required=True, metavar="ID... | PATH")
@click.option(
    "--all", "everything", is_flag=True, help="All unfinished jobs of an app or function."
)
@filter_options([*ACTIVE_STATES, "failed"])
@dry_run_option
@yes_option
@connection_options
@click.pass_obj
def command(
    invocation: Invocation, /, args: tuple[str, ...], *, everything: bool, **filters: Any
) -> int:
    """Cancel tasks by their ids, or the jobs of an app or function, even while a worker runs them.

    The worker notices when it next renews the lease, and stops the work. A synchronous function can only be stopped
    while it runs Python code, so a blocking call in a library finishes first. Completed work is not rolled back.

    A job is kept as cancelled, and the jobs that need its success are cancelled too. A workflow
    first finishes its running steps, and runs its compensations. That needs a free worker, and the
    end of any pause. Its children under PATH are cancelled at once, unless they have an undo. Any
    other task is deleted if a worker holds it, or if its queue is not named APP/FUNCTION and lacks
    the setting undo. The command says how to undo what it has done, or that it is final.
    """
    from raftq.cli.job_actions import Tally, fields_of
    from raftq.wire.jobs import CHANGED, CancelRequest

    by_path = (filters := given(filters)) or everything
    if by_path and len(args) > 1:
        raise click.UsageError("Name one app or function with --all or a filter.")
    tally = Tally()
    with invocation.client() as client:
        request = CancelRequest(dry_run=invocation.dry_run, **fields_of(client, filters))
        if by_path:
            request.path = args[0]
            _confirm(invocation, client, request)
        else:
            request.ids = resolve_ids(client, args)
        tally.run(invocation, client, request)
        if not tally.outcomes:
            warn_if_unknown_path(invocation, client, args[0])
    if tally.outcomes["refused"]:
        return USAGE
    return OK if tally.outcomes.keys() & CHANGED else NOTHING


def _confirm(invocation: Invocation, client: "Client", request: "CancelRequest") -> None:
    """Count the jobs, ask for confirmation, and exclude from the request those that are enqueued meanwhile."""
    from msgspec.structs import replace

    from raftq.cli.job_actions import Tally
    from raftq.cli.undo_advice import report_cancellation
    from raftq.wire.jobs import CHANGED

    if invocation.dry_run or invocation.yes:
        return
    preview, dry_run = Tally(), replace(request, dry_run=True)
    preview.send(invocation, client, dry_run)
    if count := sum(preview.outcomes[outcome] for outcome in CHANGED):
        group = f"the group {request.group!r} in " if request.group else ""
        report_cancellation(
            invocation, dry_run, count, preview.undoable, ids=[], since=0, room=preview.room
        )
        invocation.confirm(
            f"Cancel {'1 job' if count == 1 else f'{count} jobs'} of {group}{request.path}?"
        )
    request.before = preview.before
