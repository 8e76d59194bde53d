"""``raftq pg``: run ``raftqd pg``, because the client has no database driver."""

import os
import shutil
import sys
from pathlib import Path

import click

from raftq.cli.commands import Subcommand


@click.command(
    "pg",
    cls=Subcommand,
    examples=("raftq pg init --postgres-dsn postgresql://raftq@db/raftq", "raftq pg status"),
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
)
@click.argument("args", nargs=-1, type=click.UNPROCESSED)
def command(args: tuple[str, ...]) -> None:
    """Create, upgrade and inspect the tables in PostgreSQL: init, upgrade, status, print."""
    program = _find_raftqd()
    os.execv(program, [program, "pg", *args])  # noqa: S606 - no shell, so the arguments are passed unchanged


def _find_raftqd() -> str:
    """Return the path of ``raftqd``: next to the Python interpreter, or on the PATH."""
    sibling = Path(sys.executable).with_name("raftqd")
    path = str(sibling) if os.access(sibling, os.X_OK) else shutil.which("raftqd")
    if path is None:
        raise click.ClickException("raftqd is not installed: pip install 'raftq[server,postgres]'")
    return path
