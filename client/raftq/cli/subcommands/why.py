"""``raftq why``: explain why a queue, a shared limit or a budget is not faster."""

from typing import TYPE_CHECKING, Final

import click

from raftq.cli.commands import Subcommand
from raftq.cli.invocation import Invocation, connection_options, table_options
from raftq.cli.printing.columns import Column, TableLayout
from raftq.cli.printing.documents import document_of
from raftq.cli.printing.terminal import echo, labelled, paragraphs
from raftq.cli.suggestions import names_at, warn_if_unknown_queue
from raftq.safe_text.printable import printable

if TYPE_CHECKING:
    from raftq import Client
    from raftq.wire.diagnosis import Bottleneck


def rate_text(per_s: object) -> str:
    """Return the cell for a throughput, which a node does not know right after its start."""
    return f"{per_s:.1f}" if isinstance(per_s, float) else "-"


def _why_cell(row: "Bottleneck") -> str:
    return f"budget of {row.budget.text}; {row.text}" if row.budget else row.text


BOTTLENECKS: Final = TableLayout(
    noun="limit",
    key="name",
    columns=(
        Column("name", "LIMIT", lambda row, _: printable(row.name), min_chars=24),
        Column("ready", "WAITING", lambda row, _: str(row.ready), right=True),
        Column("running", "RUNNING", lambda row, _: str(row.running), right=True),
        Column(
            "started_per_s", "STARTS/S", lambda row, _: rate_text(row.started_per_s), right=True
        ),
        Column("text", "WHY", lambda row, _: printable(_why_cell(row)), min_chars=24),
    ),
    document=document_of,
)


@click.command(
    "why",
    cls=Subcommand,
    examples=("raftq why /shop/mail", "raftq why /shop/partner", "raftq why /shop"),
)
@click.argument("names", nargs=-1, required=True, metavar="QUEUE|LIMIT|BUDGET|APP...")
@table_options
@connection_options
@click.pass_obj
def command(invocation: Invocation, names: tuple[str, ...]) -> None:
    """Explain why a queue, a function, a shared limit or a budget is not faster.

    It shows how many tasks started per second in the last ten seconds, and what holds up the others. For a single task,
    use raftq get ID. An app's path stands for all its queues, limits and budgets.
    """
    printer = invocation.printer
    with invocation.client() as client:
        direct = {row.name: row for row in client.diagnostics.bottlenecks(*names)}
        rows = {
            row.name: row
            for name in names
            for row in _answers_for(invocation, client, name, direct.get(name))
        }
    found = [rows[name] for name in sorted(rows)]
    if printer.fmt == "table" and not printer.columns and len(found) <= len(names):
        echo(*paragraphs(map(_describe, found)))
    else:
        name, *others = BOTTLENECKS.columns
        columns = (name._replace(header="NAME"), *others)
        printer.rows(BOTTLENECKS._replace(columns=columns), found, footer=False)


def _answers_for(
    invocation: Invocation, client: "Client", name: str, own: "Bottleneck | None"
) -> "list[Bottleneck]":
    """Return the answer for a name that is in use, or else those for the names below it.

    ``own`` is None if the token may not read the name. The error is then the same whether or not the name exists.
    """
    from raftq.errors import PermissionDenied
    from raftq.wire.diagnosis import MAX_BOTTLENECKS

    if own and (own.shared or own.uses or own.ready or own.running or own.started_per_s):
        return [own]
    below = names_at(client, name)
    found = []
    for begin in range(0, len(below), MAX_BOTTLENECKS):
        found += client.diagnostics.bottlenecks(*below[begin : begin + MAX_BOTTLENECKS])
    if found:
        return found
    if own is None:
        raise PermissionDenied(f"this token lacks the permission read on {name}")
    warn_if_unknown_queue(invocation, client, name)
    return [own]


def _describe(row: "Bottleneck") -> list[str]:
    rate = "not known yet" if row.started_per_s is None else f"{row.started_per_s:.1f} per second"
    fields = {
        "budget" if row.budget else "limit" if row.shared else "queue": row.name,
        "allows": row.budget.text if row.budget else "",
        "used by": ", ".join(row.members),
        "uses": row.uses,
        "budgets": ", ".join(row.budgets),
        "tasks": f"{row.ready} waiting, {row.running} running",
        "starts": rate,
        "why": row.text,
        "next": row.do,
        "retries": row.retries,
    }
    return [line for label, text in fields.items() if text for line in labelled(label, [text])]
