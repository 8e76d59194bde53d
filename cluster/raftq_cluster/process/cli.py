"""The command line of ``raftqd``: flags, subcommands and exit codes. ``main`` runs the node.

An operator error is reported as one sentence on stderr, with a non-zero exit code.
"""

import os
import signal
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import click

from raftq.safe_text.passwords import without_password
from raftq.system.click_command import StrictGroup
from raftq_cluster.config import EXIT_ERROR, StartError
from raftq_cluster.config.loader import CONFIG_FLAG, Loaded, load, load_one
from raftq_cluster.config.settings import (
    OPTIONS,
    OPTIONS_BY_PUBLIC_NAME,
    SENSITIVE_SETTINGS,
    Option,
    Settings,
)
from raftq_cluster.process.memory_limit import fit_to_memory
from raftq_cluster.process.posix_signals import SIGNAL_EXIT_BASE
from raftq_cluster.process_memory import gc_paused, tune_memory

Function = TypeVar("Function", bound=Callable[..., Any])


class Daemon(StrictGroup):
    """The command ``raftqd`` itself. It reports every error in one sentence."""

    group_class = StrictGroup

    def main(self, *args: Any, **kwargs: Any) -> Any:
        # Without standalone mode, click raises its errors instead of printing them, so ``_run`` can report them.
        kwargs.update(standalone_mode=False, prog_name="raftqd")
        sys.exit(_run(lambda: super(Daemon, self).main(*args, **kwargs)))


def _run(action: Callable[[], object]) -> int:
    """Call ``action``, print any error as one line, and return the exit code."""
    try:
        result = action()
    except ImportError as error:
        return _report_error(
            f"{error}: a node needs pip install 'raftq[server]', and raftq[postgres] for PostgreSQL",
            EXIT_ERROR,
        )
    except StartError as error:
        return _report_error(error.sentence, error.exit_code)
    except click.ClickException as error:
        # click quotes surplus arguments, such as the rest of a connection string that lacks its quotes.
        message = without_password(error.format_message().rstrip("."))
        return _report_error(f"{message} (see raftqd --help)", error.exit_code)
    except (KeyboardInterrupt, click.exceptions.Abort):
        return SIGNAL_EXIT_BASE + signal.SIGINT
    return result if isinstance(result, int) else 0


def _report_error(message: str, exit_code: int) -> int:
    click.echo(f"raftqd: {message}", err=True)
    return exit_code


def _setting_flag(option: Option) -> Callable[[Function], Function]:
    """Return a decorator that adds the flag of one setting."""
    help_text = option.help
    if option.default:
        help_text += f"  [{option.format_value(option.default)}]"
    metavar = option.metavar or "|".join(option.choices) or "TEXT"
    attributes: dict[str, Any] = (
        {"is_flag": True} if option.takes_no_value else {"metavar": metavar}
    )
    return click.option(option.flag, option.public_name, default=None, help=help_text, **attributes)


def settings_flags(function: Function) -> Function:
    """Add a flag for every setting, and ``--config``."""
    # In reverse, because --help lists first the option that was added last.
    for option in reversed(OPTIONS_BY_PUBLIC_NAME.values()):
        function = _setting_flag(option)(function)
    add_config = click.option(
        CONFIG_FLAG, metavar="FILE", default=None, help="settings file  [./raftq.toml, if there]"
    )
    return add_config(function)


def load_settings(options: Mapping[str, Any]) -> Loaded:
    """Load the settings from the flags that click has parsed (``options``), the environment and the settings file."""
    flags = dict(options)
    config = flags.pop("config")
    return load(flags, os.environ, config=config, directory=Path())


@click.group(
    cls=Daemon,
    invoke_without_command=True,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(package_name="raftq", message="%(prog)s %(version)s")
@settings_flags
@click.pass_context
def raftqd(ctx: click.Context, /, **options: Any) -> int:
    """Run one node of raftq. When it is ready, it prints one line on stdout.

    You need no flags to run a single node that stores its tasks on disk. You can write each setting as a flag
    (--data-dir DIR), as an environment variable (RAFTQ_DATA_DIR=DIR), or in raftq.toml (data-dir = "DIR"). A
    flag overrides a variable, and a variable overrides the file.
    """
    if ctx.invoked_subcommand is None:
        loaded = load_settings(options)
        with gc_paused():  # imports create many objects and little garbage
            from raftq_cluster.process.main import run_node  # noqa: PLC0415 - imports all servers, which is slow

            tune_memory()
        return run_node(loaded, _report_error)
    ctx.obj = options  # the flags before the subcommand; see ``_merge_flags``
    return 0


@raftqd.group("config", no_args_is_help=False)
def config_group() -> None:
    """Show the settings."""


@config_group.command("show")
@settings_flags
@click.pass_context
def config_show(ctx: click.Context, /, **options: Any) -> None:
    """Print all settings in the format of raftq.toml, and where each value comes from."""
    loaded = fit_to_memory(load_settings(_merge_flags(ctx, options)))
    lines = [
        (f"{option.key} = {_format_setting(option.name, loaded.settings)}", option.name)
        for option in OPTIONS.values()
    ]
    width = max(len(line) for line, _name in lines)
    for line, name in lines:
        click.echo(f"{line:{width}}  # {loaded.origins[name]}")
    for warning in loaded.warnings:
        click.echo(f"raftqd: {warning}", err=True)


def _merge_flags(ctx: click.Context, options: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the flags before and after the subcommand."""
    return {**ctx.obj, **{name: value for name, value in options.items() if value is not None}}


def _format_setting(name: str, settings: Settings) -> str:
    value = OPTIONS[name].format_value(getattr(settings, name))
    if name == "postgres_dsn" and value:
        try:
            from raftq_cluster.backends.postgres.connections import parse_dsn  # noqa: PLC0415 - optional dependency
        except ImportError:
            return _toml_value("***")
        parse_dsn(value)  # the password can be found only in a valid connection string
    return _toml_value(without_password(value) if name in SENSITIVE_SETTINGS else value)


def _toml_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(value)
    escaped = str(value).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


@raftqd.command("health")
@click.option("--live", is_flag=True, help="check liveness instead of readiness")
@settings_flags
@click.pass_context
def health(ctx: click.Context, /, *, live: bool, **options: Any) -> int:
    """Check the node with these settings: exit code 0 if it is ready, else 1 and the reason.

    Use it for health checks on the machine or in the container of the node, with the node's own flags or
    variables. It needs no token.
    """
    from raftq_cluster.commands.health import LIVE, READY, probe  # noqa: PLC0415 - only for this command

    problem = probe(load_settings(_merge_flags(ctx, options)).settings, LIVE if live else READY)
    if problem:
        return _report_error(problem, EXIT_ERROR)
    click.echo("ok")
    return 0


@raftqd.command("force-new-cluster")
@click.argument("new_dir", metavar="[NEW_DIR]", required=False)
@click.option("--yes", "-y", is_flag=True, help="do not ask for confirmation")
@settings_flags
@click.pass_context
def force_new_cluster(
    ctx: click.Context, /, *, new_dir: str | None, yes: bool, **options: Any
) -> None:
    """Make a single-node cluster after a permanent loss of quorum.

    Stop the node first, and run this as its user, with its settings. The new cluster gets its tasks and job
    history, and the old files move to a subdirectory of --data-dir. If the command is interrupted, repeat it.
    With NEW_DIR, the new cluster is written there instead, and --data-dir is left unchanged.

    The other members of the old cluster stop permanently when they reach the new one.
    """
    from raftq_cluster.commands.force_new_cluster import force  # noqa: PLC0415 - only for this command

    if new_dir == "":  # such as an unset variable, which must not select the recovery in place
        raise click.UsageError("NEW_DIR is empty")
    settings = load_settings(_merge_flags(ctx, options)).settings
    force(settings, None if new_dir is None else Path(new_dir), assume_yes=yes)


@raftqd.command("recover")
@click.argument("entry", metavar="[ENTRY]", type=click.IntRange(min=1), required=False)
@click.option(
    "--new-data-dir",
    metavar="DIR",
    type=Path,
    help="write the recovered state here, as a new single-node cluster (--backend raft)",
)
@click.option(
    "--export", metavar="FILE", type=Path, help="only write an export file for raftq import"
)
@click.option("--yes", "-y", is_flag=True, help="do not ask for confirmation")
@settings_flags
@click.pass_context
def recover(
    ctx: click.Context,
    /,
    *,
    entry: int | None,
    new_data_dir: Path | None,
    export: Path | None,
    yes: bool,
    **options: Any,
) -> None:
    """Recover a cluster that stops at the poison entry ENTRY. Stop all nodes, and run this on one node only.

    The command replays the log, skips the operations that raise, and lists them. With Raft it writes a new
    data directory and keeps the old one. With PostgreSQL it replaces the log in the database. Follow
    "Recover from a poison entry" in docs/recovery.md.

    With Raft, --export needs no ENTRY. It saves what is intact in a damaged data directory, and lists what it
    leaves out.
    """
    from raftq_cluster.commands import recover as command  # noqa: PLC0415 - only for this command

    settings = load_settings(_merge_flags(ctx, options)).settings
    command.recover(settings, entry, new_data_dir, export, assume_yes=yes)


@raftqd.group("history", no_args_is_help=False)
def history_group() -> None:
    """Back up and restore the job history, which raftq export omits.

    Run these commands on one node of each cluster or shard, as its user and with its settings. The node may be running.
    """


@history_group.command("backup")
@click.argument("file", metavar="FILE", type=Path)
@settings_flags
@click.pass_context
def history_backup(ctx: click.Context, /, *, file: Path, **options: Any) -> None:
    """Write the job history to the new file FILE."""
    from raftq_cluster.commands.history import backup  # noqa: PLC0415 - only for this command

    backup(load_settings(_merge_flags(ctx, options)).settings, file)


@history_group.command("restore")
@click.argument("file", metavar="FILE", type=Path)
@settings_flags
@click.pass_context
def history_restore(ctx: click.Context, /, *, file: Path, **options: Any) -> None:
    """Add the records in FILE to the job history of all nodes.

    The cluster's own records stay. A backup of another cluster replaces the records of any earlier restore.
    """
    from raftq_cluster.commands.history import restore  # noqa: PLC0415 - only for this command

    restore(load_settings(_merge_flags(ctx, options)).settings, file)


@raftqd.command("dev")
@click.option("--memory", is_flag=True, help="keep nothing on disk")
@click.option("--data-dir", metavar="DIR", help="store tasks here, and keep them after exit")
@click.option("--nodes", type=int, default=1, metavar="N", help="1, 3, 5 or 7 nodes  [1]")
@click.option(
    "--shards", type=int, default=1, metavar="N", help="1 or 2 shards of --nodes nodes each  [1]"
)
@click.option("--http", metavar="HOST:PORT", default="127.0.0.1:7677", show_default=True)
@click.option("--text", metavar="HOST:PORT", default="127.0.0.1:7979", show_default=True)
@click.option("--peer", metavar="HOST:PORT", default="127.0.0.1:7678", show_default=True)
@click.option("--faults", is_flag=True, help="start only the nodes, and read faults from stdin")
@click.pass_context
def dev(ctx: click.Context, /, **options: Any) -> int:
    """Try raftq: start nodes, a worker and sample tasks.

    The nodes and the worker are real processes on this machine, so you can kill them to see what happens.
    kill -USR1 with the process id of raftqd dev starts them again. Ctrl-C stops everything. The ports below
    are those of the first node; those of the second are 10 higher, and so on.

    With --faults, test your own application under partitions and crashes. It prints "ready URL", and then reads
    the commands "isolate NODE [clients]", "cut FROM TO", "heal", "kill NODE" and "start NODE". It answers each
    with one line once it is in effect, or with "error: ...". The end of the input stops the nodes.
    """
    from raftq_cluster.commands.dev.addresses import DevOptions  # noqa: PLC0415 - only for this command
    from raftq_cluster.commands.dev.session import run_dev  # noqa: PLC0415

    if any(value is not None for value in ctx.obj.values()):
        raise click.UsageError("dev takes its own flags only, after the subcommand")
    exit_code: int = run_dev(DevOptions(**options))
    return exit_code


@raftqd.group("pg", no_args_is_help=False)
def pg() -> None:
    """Create, upgrade and inspect the tables for --backend postgres."""


def _database_flags(function: Function) -> Function:
    """Add the flags that select the database and the schema."""
    for name in ("insecure", "postgres_schema", "postgres_dsn"):
        function = _setting_flag(OPTIONS[name])(function)
    return click.option(CONFIG_FLAG, metavar="FILE", default=None, help="settings file")(function)


def _add_pg_command(name: str, help_text: str) -> None:
    @pg.command(name, help=help_text)
    @_database_flags
    @click.pass_context
    def command(ctx: click.Context, /, **options: Any) -> None:
        from raftq_cluster.commands import postgres  # noqa: PLC0415 - optional dependency

        settings = load_settings({**_merge_flags(ctx, options), "backend": "postgres"}).settings
        click.echo(postgres.run(settings, name))


_add_pg_command("init", "Create the schema and its tables, unless they exist.")
_add_pg_command(
    "upgrade",
    "Upgrade the schema to this version of raftq. Make a backup first: there is no downgrade.",
)
_add_pg_command(
    "status", "Show versions, the size of log and snapshot, the nodes and the oldest transaction."
)


@pg.command("print")
@_database_flags
@click.pass_context
def pg_print(ctx: click.Context, /, **options: Any) -> None:
    """Print the SQL that init would run. Needs no database."""
    from raftq_cluster.commands import postgres  # noqa: PLC0415 - optional dependency

    flags = _merge_flags(ctx, options)
    config = flags.pop("config")
    schema = load_one("postgres_schema", flags, os.environ, config=config, directory=Path())
    click.echo(postgres.script(schema), nl=False)
