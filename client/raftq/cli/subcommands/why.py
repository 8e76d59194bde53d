"""``raftq why``: explain why a queue or a shared limit is not faster."""

from typing import TYPE_CHECKING, Final

import click

from raftq.cli.commands import Subcommand
from raftq.cli.invocation import Invocation, connection_options, table_options
from raftq.cli.printing.columns import Column, TableLayout
from raftq.cli.printing.documents import document_of
from raftq.cli.printing.terminal import echo, labelled, paragraphs
from raftq.safe_text.printable import printable

if TYPE_CHECKING:
    from raftq.wire.diagnosis import Bottleneck


def rate_text(per_s: object) -> str:
    """Return the cell for a throughput, which a node does not know right after its start."""
    return f"{per_s:.1f}" if isinstance(per_s, float) else "-"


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
        Column("text", "WHY", lambda row, _: printable(row.text), min_chars=24),
    ),
    document=document_of,
)


@click.command("why", cls=Subcommand, examples=("raftq why /shop/mail", "raftq why /shop/partner"))
@click.argument("names", nargs=-1, required=True, metavar="QUEUE|LIMIT...")
@table_options
@connection_options
@click.pass_obj
def command(invocation: Invocation, names: tuple[str, ...]) -> None:
    """Explain why a queue, a function or a shared limit is not faster.

    It shows how many tasks started per second in the last ten seconds, and what holds up the others. For a single task,
    use raftq get ID.
    """
    printer = invocation.printer
    with invocation.client() as client:
        found = client.diagnostics.bottlenecks(*names)
    if hidden := sorted(set(names) - {row.name for row in found}):
        from raftq.errors import PermissionDenied

        raise PermissionDenied(f"this token lacks the permission read on {hidden[0]}")
    if printer.fmt == "table" and not printer.columns:
        echo(*paragraphs(map(_describe, found)))
    else:
        name, *others = BOTTLENECKS.columns
        columns = (name._replace(header="NAME"), *others)
        printer.rows(BOTTLENECKS._replace(columns=columns), found, footer=False)


def _describe(row: "Bottleneck") -> list[str]:
    rate = "not known yet" if row.started_per_s is None else f"{row.started_per_s:.1f} per second"
    fields = {
        "limit" if row.shared else "queue": row.name,
        "used by": ", ".join(row.members),
        "uses": row.uses,
        "tasks": f"{row.ready} waiting, {row.running} running",
        "starts": rate,
        "why": row.text,
        "next": row.do,
        "retries": row.retries,
    }
    return [line for label, text in fields.items() if text for line in labelled(label, [text])]
