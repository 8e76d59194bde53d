"""The ``raftq`` command: run the subcommand, and turn every error into a few lines and an exit code.

Errors of the library are explained without a traceback. An unexpected exception is a bug in raftq: the command prints
it on one line, and says how to get the traceback.
"""

import os
import sys
from collections.abc import Callable
from typing import Any, Final

import click

from raftq.cli import error_messages
from raftq.cli.commands import SUBCOMMANDS, LazyGroup
from raftq.cli.invocation import Invocation, connection_options
from raftq.cli.printing.terminal import echo

DEBUG_VARIABLE: Final = "RAFTQ_DEBUG"
_EXAMPLES: Final = (
    "raftq task put emails 42",
    "raftq task claim emails | raftq task done -",
    "raftq cluster",
    "raftq check",
    "raftq work shop",
)


class Root(LazyGroup):
    """The ``raftq`` command itself."""

    def main(self, *args: Any, **kwargs: Any) -> Any:
        """Run the command, and exit with one of the codes in docs/cli.md."""
        kwargs["standalone_mode"] = False
        kwargs["prog_name"] = "raftq"
        if sys.stdout.encoding.lower() != "utf-8":
            # Escape characters that stdout cannot encode. Otherwise printing could fail after the command has already
            # changed something.
            sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore[union-attr] # it is a file
        code = run(lambda: super(Root, self).main(*args, **kwargs))
        sys.exit(code)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand. If the reader of stdout has gone, exit silently with ``BROKEN_PIPE``."""
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except BrokenPipeError:
            from raftq.cli.printing.output import discard_output

            discard_output()  # otherwise Python's flush at exit would print an error
            return error_messages.BROKEN_PIPE
        return result


def run(action: Callable[[], object]) -> int:
    """Call ``action``, print any error, and return the exit code."""
    try:
        result = action()
    except click.exceptions.Abort:
        echo("raftq: stopped", err=True)
        return error_messages.INTERRUPTED
    except KeyboardInterrupt:
        return error_messages.INTERRUPTED
    except click.ClickException as error:
        return _report_usage_error(error)
    except Exception as error:  # noqa: BLE001 - users do not get tracebacks
        return _report_failure(error)
    return result if isinstance(result, int) else error_messages.OK


def _report_usage_error(error: click.ClickException) -> int:
    if os.environ.get(DEBUG_VARIABLE) and error.__cause__ is not None:
        from traceback import format_exception

        echo("".join(format_exception(error.__cause__)), err=True, keep="\n")
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "raftq"
    # Some of our errors bring their own advice, such as BrokenModule.
    advice = getattr(error, "advice", f"{path} --help")
    # Those, and click's lists of choices, have several lines and no text of a task.
    keep = "\n\t" if hasattr(error, "advice") or isinstance(error, click.MissingParameter) else ""
    echo(f"{path}: {error.format_message()}", f"  next: {advice}", err=True, keep=keep)
    return error.exit_code if isinstance(error, click.UsageError) else error_messages.USAGE


def _report_failure(error: Exception) -> int:
    from raftq.errors import RaftqError

    if os.environ.get(DEBUG_VARIABLE):
        raise error
    if isinstance(error, RaftqError):
        echo(*error_messages.explain(error), err=True)
        return error_messages.exit_code_of(error)
    # The usual cause: Python turns bytes of an argument that are not UTF-8 into characters that cannot be encoded.
    if isinstance(error, UnicodeEncodeError):
        echo("raftq: an argument is not valid UTF-8", err=True)
        return error_messages.USAGE
    if isinstance(error, OSError):  # such as a full disk: not a bug in raftq
        where = error.filename or "the output could not be written"  # the likeliest cause
        echo(f"raftq: {where}: {error.strerror or error}", err=True)
        try:
            sys.stdout.flush()
        except OSError:
            from raftq.cli.printing.output import discard_output

            discard_output()  # otherwise Python's flush at exit fails too, with the exit code 120
        return error_messages.ERROR
    echo(f"raftq: {type(error).__name__}: {error}", err=True)
    echo(f"  next: set {DEBUG_VARIABLE}=1 to see where, and please report it", err=True)
    return error_messages.ERROR


@click.command(
    cls=Root,
    sections=SUBCOMMANDS,
    examples=_EXAMPLES,
    context_settings={"help_option_names": ["-h", "--help"]},
    no_args_is_help=False,
    invoke_without_command=True,
)
@click.version_option(package_name="raftq", message="%(prog)s %(version)s")
@connection_options
@click.pass_context
def root(ctx: click.Context) -> None:
    """Insert, claim and modify tasks, watch the cluster, and run jobs and workflows.

    Exit codes: 0 success, 1 error, 2 usage error, 3 the task has changed, 4 nothing found, 5 no node or no leader, 6
    access denied, 7 outcome unknown.
    """
    ctx.ensure_object(Invocation)
    if ctx.invoked_subcommand is None:
        echo(ctx.get_help(), keep="\n")
