"""``raftq failures``: count failed tasks by error, and explain an error."""

import shlex
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import NOTHING, OK
from raftq.cli.invocation import Invocation, connection_options, table_options
from raftq.wire.printable import printable

if TYPE_CHECKING:
    from raftq import Client
    from raftq.wire.diagnosis import FailureReply

MAX_ERRORS: Final = 1_000  # the most errors that a node lists


@click.command(
    "failures",
    cls=Subcommand,
    examples=(
        "raftq failures",
        "raftq failures emails --why",
        "raftq failures /shop --why",
        "raftq failures emails --why --err 'Connection refused'",
    ),
)
@click.argument("queue", default="")
@click.option("--err", default="", metavar="TEXT", help="Only errors that contain this text.")
@click.option(
    "--why",
    is_flag=True,
    help="Explain the most frequent error of QUEUE: what its tasks have in common, and what changed before it.",
)
@click.option(
    "--retrying", is_flag=True, help="Count the tasks that have an error and will be retried."
)
@click.option("--limit", type=click.IntRange(1, MAX_ERRORS), default=100, show_default=True)
@table_options
@connection_options
@click.pass_obj
def command(
    invocation: Invocation, queue: str, err: str, limit: int, *, why: bool, retrying: bool
) -> int:
    """Count failed tasks by error, the most frequent error first.

    Errors that differ only in numbers and ids are counted together. QUEUE is a queue name or prefix. If no task has
    failed permanently, --why explains an error of tasks that will be retried.
    """
    from raftq.cli.columns import FAILURES

    with invocation.client() as client:
        if why:
            return _print_explanation(invocation, client, queue, err, retrying=retrying)
        # --err is applied here and not by the node, so it needs all errors.
        failures = client.failures(queue or (), MAX_ERRORS if err else limit, retried=retrying)
        matching = [failure for failure in failures if err in failure.error]
        invocation.printer.rows(FAILURES, matching[:limit])
        if not retrying:
            _report_retrying(invocation, client, queue, err)
    return OK


def _print_explanation(
    invocation: Invocation, client: "Client", queue: str, err: str, *, retrying: bool
) -> int:
    """Print the output of ``--why``, and return the exit code."""
    from raftq.cli.documents import document_of
    from raftq.cli.failure_details import failure_details

    explanation = _explain(client, queue, err, retrying=retrying)
    if explanation is None and not retrying:  # no task has failed permanently
        explanation = _explain(client, queue, err, retrying=True)
    if explanation is None:
        of_queue = f" of {queue}" if queue else ""
        with_error = " with this error" if err else ""
        invocation.say(f"no task{of_queue} has failed{with_error}")
        return NOTHING
    if invocation.printer.is_table:
        click.echo(failure_details(explanation, client.time()))
    else:
        invocation.printer.document(document_of(explanation))
    return OK


def _report_retrying(invocation: Invocation, client: "Client", queue: str, err: str) -> None:
    """Report how many more tasks have an error but will be retried, and their most frequent error."""
    failures = client.failures(queue or (), MAX_ERRORS, retried=True)
    failures = [failure for failure in failures if err in failure.error]
    if tasks := sum(failure.tasks for failure in failures):
        most_frequent = failures[0]
        subject = "1 more task has" if tasks == 1 else f"{tasks} more tasks have"
        hint = ["raftq", "failures", queue, "--retrying", *(["--err", err] if err else [])]
        invocation.say(f"{subject} an error and will be retried: {shlex.join(filter(None, hint))}")
        error = most_frequent.error or "(no message)"
        invocation.say(printable(f"  {most_frequent.tasks} in {most_frequent.queue}: {error}"))


def _explain(client: "Client", name: str, err: str, *, retrying: bool) -> "FailureReply | None":
    """Explain the most frequent error of the queue ``name``, or else of the queues with this prefix.

    Only errors that contain ``err`` count. Return None if there is no such error.
    """
    from raftq.errors import NotFound

    if name:
        with suppress(NotFound):
            return client.failure(name, err, retried=retrying)
    for failure in client.failures(name or (), MAX_ERRORS, retried=retrying):  # most frequent first
        # A task that will be retried is still in its queue. A failed one is in a dead-letter queue, and came from origin.
        queue = failure.queue if retrying else failure.origin
        if queue and err in failure.error:
            return client.failure(queue, failure.error, retried=retrying)
    return None
