"""``raftq export``: write all tasks, docs and settings to one file."""

import sys

import click

from raftq.cli.commands import Subcommand
from raftq.cli.invocation import Invocation, connection_options, output_option


@click.command(
    "export",
    cls=Subcommand,
    examples=(
        "raftq export raftq-2026-11-28.export",
        "(umask 077; raftq export - | zstd > raftq.export.zst)",
        "raftq export rescued.export --stale --url raftq://127.0.0.1:7973",
    ),
)
@click.argument("path", metavar="FILE")
@click.option("--force", is_flag=True, help="Replace the file if it exists.")
@click.option(
    "--stale",
    is_flag=True,
    help="Export this node's replica without a quorum. "
    "It may lack new tasks and contain finished ones, and has no other shard.",
)
@output_option
@connection_options
@click.pass_obj
def command(invocation: Invocation, path: str, *, force: bool, stale: bool) -> None:
    """Write all tasks, docs and settings into FILE, or to stdout (-).

    The cluster stays online. If it has shards, FILE has all of them. FILE exists only when the export is complete.
    It contains the values of all tasks, so protect it like the nodes' data. With tokens, this needs backup or
    admin on *.
    """
    import asyncio

    from raftq.cli.backup import (
        STDIO,
        opened_for_writing,
        os_errors_as_bad_file,
        report,
        resolve_nodes,
    )
    from raftq.client import backup

    if path == STDIO and sys.stdout.isatty():
        raise click.UsageError("An export is binary: redirect stdout, or name a file.")
    credentials, addresses = resolve_nodes(invocation, is_one_node=stale)
    with os_errors_as_bad_file(path), opened_for_writing(path, force=force) as write:
        sections = asyncio.run(backup.export(addresses, credentials, write, stale=stale))
    for header, footer in sections:
        report(invocation, "exported", header, footer, is_stdout_in_use=path == STDIO)
