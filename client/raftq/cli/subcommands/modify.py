"""``raftq task modify``: apply the inserts, changes and deletes of a JSON document atomically."""

from typing import TYPE_CHECKING, BinaryIO

import click

from raftq.cli.commands import Subcommand
from raftq.cli.invocation import (
    Invocation,
    claimant_option,
    connection_options,
    default_claimant,
    mutation_options,
    table_options,
)
from raftq.cli.value_input import parse_object

if TYPE_CHECKING:
    from raftq import Client, Modified
    from raftq.wire.documents import ModifyRequest


@click.command(
    "modify",
    cls=Subcommand,
    examples=(
        "raftq task modify --dry-run plan.json",
        """echo '{"inserts":[{"queue":"b","value":1}],"deletes":[{"id":"4x2k9f01","version":2}]}' \\
    | raftq task modify -""",
    ),
)
@click.argument("file", type=click.File("rb"))
@claimant_option
@mutation_options
@table_options
@connection_options
@click.pass_obj
def command(invocation: Invocation, file: BinaryIO) -> None:
    """Apply the changes in FILE (- is stdin) atomically.

    FILE contains the body of POST /v1/modify. If a change is not possible, the command lists
    the reasons, and the exit code is 3.
    """
    from raftq.client.async_client import send_modification
    from raftq.client.sync_client import bridge_of

    request = _read_request(file)
    # The options override the document. Either can ask for a dry run.
    request.claimant = invocation.claimant or request.claimant or default_claimant()
    if invocation.dry_run or request.dry_run:
        request.dry_run = invocation.dry_run = True
    key = invocation.idempotency_key or request.idempotency_key
    with invocation.client() as client:
        modified = bridge_of(client).call(
            lambda async_client: send_modification(async_client, request, key)
        )
        _report(invocation, client, request, modified)


def _read_request(file: BinaryIO) -> "ModifyRequest":
    from raftq.wire import formats
    from raftq.wire.documents import ModifyRequest

    body = file.read()
    try:
        return formats.decode(body, ModifyRequest)
    except formats.MalformedError as error:
        # If the JSON itself is invalid, this raises an error that names the line.
        parse_object(body.decode("utf-8-sig", "replace"), "The document")
        where = f" (field {error.field})" if error.field else ""
        raise click.UsageError(f"The document is not a modification: {error}{where}") from None


def _report(
    invocation: Invocation, client: "Client", request: "ModifyRequest", result: "Modified"
) -> None:
    """Report each kind of change that was made. If there was none, report that 0 tasks were inserted or changed."""
    from raftq.cli.reports import report_count, report_rows

    tasks = [*result.inserted, *result.changed]
    doc_changes = len(
        [*result.docs_inserted, *result.docs_changed, *result.doc_sets, *request.doc_deletes]
    )
    log_changes = len([*request.appends, *request.trims, *request.emits]) + sum(
        posted.accepted for posted in result.posted
    )
    changes_nothing = not (tasks or doc_changes or log_changes or request.deletes)
    for count, what in ((doc_changes, "docs"), (log_changes, "logs")):
        if count:
            invocation.say_done(f"{count} change{'s' * (count > 1)} of {what}", "made")
    if tasks or changes_nothing:
        report_rows(invocation, client, tasks, "inserted or changed")
    if request.deletes:
        report_count(invocation, len(request.deletes), "deleted")
