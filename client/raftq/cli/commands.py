"""The table of subcommands, and the click classes that load them and write their help.

:class:`LazyGroup` is a command that has subcommands, such as ``raftq`` or ``raftq cluster``.
:class:`Subcommand` is an ordinary subcommand. :class:`BranchingSubcommand` has both arguments and
subcommands of its own, which a click group cannot have.

The module of a subcommand is imported only when it is used, so that ``--help`` is fast.
``tests/unit/cli/test_cli_shell.py`` checks which modules are imported.
"""

from collections.abc import Sequence
from difflib import get_close_matches
from importlib import import_module
from typing import Any, Final, NamedTuple

import click

from raftq.cli.error_messages import advise_for_command
from raftq.cli.invocation import task_key_hint
from raftq.system.click_command import StrictCommand, StrictGroup


class Entry(NamedTuple):
    """One subcommand."""

    location: (
        str  # MODULE:FUNCTION in the package ``subcommands``; MODULE alone means MODULE:command
    )
    summary: str  # its line in the help
    is_hidden: bool = False  # only the manual lists it


SUBCOMMANDS: Final[dict[str, dict[str, Entry]]] = {
    "Queues and tasks": {
        "task": Entry("task", "Insert, claim and change tasks, for your own consumers"),
        "queues": Entry("queues", "List, pause and configure queues"),
        "move": Entry("move", "Move the tasks of a queue to another one"),
        "rm": Entry("rm", "Delete tasks by id, or all tasks of a queue"),
        "doc": Entry("doc", "List and change docs (stored values)"),
    },
    "The cluster": {
        "cluster": Entry("cluster", "Show and change the nodes"),
        "check": Entry("check", "Check the cluster's health, for monitoring"),
        "top": Entry("top", "Show a live view of the queues"),
        "tail": Entry("tail", "Stream events"),
    },
    "Run and watch": {
        "work": Entry("work", "Run jobs, or a command for each task of a queue"),
        "jobs": Entry("jobs", "Count waiting, running and failed jobs"),
        "workflows": Entry("workflows", "List live and ended workflows"),
        "get": Entry("get", "Show a job, workflow or task, by id or key"),
        "why": Entry("why", "Explain why a queue or a shared limit is not faster"),
        "history": Entry("history", "Search the jobs that have ended"),
        "trace": Entry("trace", "List the live and ended jobs that have a header"),
        "schedules": Entry("schedules", "List, add and pause the schedules of jobs"),
        "topics": Entry("topics", "List topics, and add and remove their subscribers"),
        "failures": Entry("failures", "Count failed tasks by error, and explain an error"),
        "workers": Entry("workers", "List the workers and their queues"),
        "schema": Entry("schema", "Print the types of an app's functions as JSON Schema"),
    },
    "Control and repair": {
        "send": Entry("send", "Send a signal to a workflow"),
        "cancel": Entry("cancel", "Cancel jobs, workflows and tasks, even while they run"),
        "requeue": Entry("requeue", "Put failed jobs back into their queues"),
        "rerun": Entry("rerun", "Enqueue a new job like one that has ended"),
        "fork": Entry("fork", "Continue a copy of a workflow from one of its steps"),
    },
    "Operate": {
        "cert": Entry("cert", "Create certificates"),
        "token": Entry("token", "Create tokens"),
        "pg": Entry("pg", "Create, upgrade and inspect the tables in PostgreSQL"),
        "export": Entry("export", "Write a backup"),
        "import": Entry("import_", "Load a backup into an empty store"),
        "perfectqueue": Entry("perfectqueue", "Run the commands of PerfectQueue", is_hidden=True),
        "bench": Entry("bench", "Measure throughput and latency"),
    },
    "This command": {
        "version": Entry("version", "Show the versions of this command and of the nodes"),
        "completion": Entry("completion", "Print a completion script for your shell"),
    },
}

# Names that other programs use for our subcommands. They improve the suggestion for an unknown
# command, because the subcommand with the most similar spelling would often do something else.
_SYNONYMS: Final = {
    name: subcommand
    for subcommand, names in {
        "task put": "add create enqueue insert publish push put submit",
        "task claim": "claim dequeue fetch pop pull receive reserve",
        "task done": "ack complete done finish",
        "task fail": "bury fail nack reject",
        "task list": "peek tasks",
        "task modify": "modify",
        "task release": "release",
        "task renew": "heartbeat renew touch",
        "requeue": "kick redrive replay retry",
        "move": "forward mv rename shovel transfer",
        "get": "inspect log logs show",
        "queues": "list ls stats",
        "tail": "events follow watch",
        "rm": "clear del delete drop purge remove",
        "cluster": "info members nodes status",
        "export": "backup dump save snapshot",
        "import": "load restore",
        "check": "health ping",
        "work": "consume worker",
        "workflows": "executions runs",
        "schedules": "beat cron scheduler",
    }.items()
    for name in names.split()
}

# The key in click's ``Context.meta`` for the raw arguments of each command.
_RAW_ARGS_KEY: Final = "raftq.raw_args"


def options_as_typed(ctx: click.Context, *excluded: str) -> list[str]:
    """Return the options of the current command line as they were typed, for use in a suggested command.

    click keeps only converted values, such as 300.0 for ``5m``, so the raw arguments are parsed again. ``excluded``
    are the names of parameters to leave out. Options with ``multiple=True`` are not supported.
    """
    options: list[str] = []
    for context in (ctx.find_root(), ctx):  # options before the subcommand, then after it
        raw_args = ctx.meta[_RAW_ARGS_KEY][context.command]
        parser = context.command.make_parser(context)
        values, _, params = parser.parse_args([*raw_args])  # a copy, because it consumes the list
        for param in dict.fromkeys(params):  # a repeated option is listed several times
            if isinstance(param, click.Option) and param.name not in excluded:
                long_name = max(param.opts, key=len)
                options += [long_name] if param.is_flag else [long_name, values[param.name]]
    return options


def _remember_raw_args(ctx: click.Context, args: list[str]) -> None:
    ctx.meta.setdefault(_RAW_ARGS_KEY, {})[ctx.command] = [*args]


def load(entry: Entry) -> click.Command:
    """Import a subcommand."""
    module_name, _, function_name = entry.location.partition(":")
    module = import_module(f"raftq.cli.subcommands.{module_name}")
    command: click.Command = getattr(module, function_name or "command")
    return command


def write_examples(formatter: click.HelpFormatter, examples: Sequence[str]) -> None:
    """Write lines that can be pasted."""
    formatter.write("Examples:\n")
    for example in examples:
        formatter.write(f"  {example}\n")
    formatter.write("\n")


class Subcommand(StrictCommand):
    """A subcommand whose help begins with examples."""

    def __init__(self, *args: Any, examples: Sequence[str] = (), **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.examples = examples

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Remember the raw arguments, and parse them."""
        _remember_raw_args(ctx, args)
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name != "--task-key":
                raise
            # click would suggest --key, the private key for TLS, or --key-prefix, which selects other tasks too.
            raise click.UsageError(f"No such option '--task-key'. {task_key_hint()}", ctx) from None

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand. If its outcome is unknown, add advice that fits it to the error."""
        try:
            return super().invoke(ctx)
        except Exception as error:
            advise_for_command(error, ctx)
            raise

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write examples, then what the subcommand does, then its options."""
        write_examples(formatter, self.examples)
        super().format_help(ctx, formatter)


class BranchingSubcommand(Subcommand):
    """A subcommand that also has subcommands, such as ``import FILE`` and ``import taskmaster``.

    The first argument says which.
    """

    def __init__(
        self,
        *args: Any,
        title: str,
        entries: dict[str, Entry],
        **kwargs: Any,
    ) -> None:
        """The help lists the subcommands, ``entries``, under the heading ``title``."""
        super().__init__(*args, **kwargs)
        self.title = title
        self.entries = entries

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        """Parse the arguments for the subcommand that they name, or for this subcommand if they name none."""
        name = args[0] if args else ""
        if name not in self.entries:
            return super().make_context(info_name, args, parent, **extra)
        return load(self.entries[name]).make_context(
            f"{info_name} {name}", args[1:], parent, **extra
        )

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options, then the other subcommands."""
        super().format_options(ctx, formatter)
        with formatter.section(self.title):
            formatter.write_dl([(name, entry.summary) for name, entry in self.entries.items()])


def complete_subcommand(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[Any]:
    """Offer the subcommands of a ``BranchingSubcommand``. Pass this as ``shell_complete`` of its argument."""
    from click.shell_completion import CompletionItem

    assert isinstance(ctx.command, BranchingSubcommand)
    return [
        CompletionItem(name, help=entry.summary)
        for name, entry in ctx.command.entries.items()
        if name.startswith(incomplete)
    ]


# They need signals, a POSIX terminal, or file modes that keep a secret private.
_POSIX_SUBCOMMANDS: Final = frozenset({"work", "top", "export", "token", "cert"})


class LazyGroup(StrictGroup):
    """A group of subcommands that are imported only when they are used."""

    def __init__(
        self,
        *args: Any,
        sections: dict[str, dict[str, Entry]],
        examples: Sequence[str] = (),
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.sections = sections
        self.examples = examples
        self.entries = {
            name: entry for section in sections.values() for name, entry in section.items()
        }

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the options before the subcommand. A group that needs a subcommand prints its help without one."""
        _remember_raw_args(ctx, args)
        return super().parse_args(ctx, ["--help"] if self.no_args_is_help and not args else args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the subcommands in the order of the table."""
        del ctx
        return list(self.entries)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a subcommand."""
        del ctx
        entry = self.entries.get(cmd_name)
        return None if entry is None else load(entry)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the subcommand, or suggest the nearest one."""
        name = args[0]
        if name in _POSIX_SUBCOMMANDS and name in self.entries:
            from raftq.platforms import IS_POSIX, NOT_ON_WINDOWS

            if not IS_POSIX:
                raise click.UsageError(f"The command {name} {NOT_ON_WINDOWS}.", ctx)
        if name in self.entries or name.startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        synonym = _SYNONYMS.get(name, "").removeprefix(f"{self.name} ")
        is_known = synonym.partition(" ")[0] in self.entries
        matches = [synonym] if is_known else get_close_matches(name, self.entries, n=1)
        hint = f" Did you mean {matches[0]}?" if matches else ""
        raise click.UsageError(f"There is no command {name}.{hint}", ctx)

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write examples, then the subcommands by section, then the options."""
        write_examples(formatter, self.examples)
        super().format_help(ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the subcommands by section, without importing them."""
        del ctx
        for title, section in self.sections.items():
            with formatter.section(title):
                formatter.write_dl(
                    [
                        (name, command.summary)
                        for name, command in section.items()
                        if not command.is_hidden
                    ]
                )
