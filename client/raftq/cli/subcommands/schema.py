"""``raftq schema``: the types of an app's functions, for programs in other languages."""

import json
import sys
from contextlib import redirect_stdout

import click

from raftq.cli.commands import Subcommand
from raftq.cli.printing.terminal import echo
from raftq.cli.user_code import load_apps


@click.command("schema", cls=Subcommand, examples=("raftq schema shop > shop.schema.json",))
@click.argument("modules", nargs=-1, required=True, metavar="MODULE...")
def command(modules: tuple[str, ...]) -> None:
    """Print a JSON Schema of the jobs and workflows in Python modules, to generate types from.

    The schema has a property for each function's queue, with its kind (job, external or workflow), its args and
    its result. The title is the first module's name, such as Shop for shop. The command needs no node.
    """
    from raftq.jobs.schemas import Schemas

    with redirect_stdout(sys.stderr):  # a module may print when it is imported
        apps = load_apps(modules)
    functions = {queue: function for app in apps for queue, function in app.functions.items()}
    schemas = Schemas()
    schema = schemas.of_functions("".join(filter(str.isalnum, modules[0].title())), functions)
    for warning in schemas.warnings:
        echo(f"warning: {warning}", err=True)
    echo(json.dumps(schema, indent=2), keep="\n")
