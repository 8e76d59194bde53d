"""Give all processes that replay workflows one hash seed, so that a set of strings seldom changes its order.

The seed is fixed, because one from the cluster would need a node, and would change with a move to another cluster. So
it is public, and lets an attacker craft keys that make dicts slow. Workers without workflows keep their random seed.
"""

import re
import sys
from collections.abc import Iterable
from typing import Final

import click

from raftq.app import App
from raftq.jobs.definition import spec_of
from raftq.platforms import initial_environ
from raftq.supervisor.command_line import execute_again, process_command, working_directory

HASH_SEED: Final = "1"  # waiting workflows depend on it, so it may never change
# The flags without a value with which an option of Python begins, such as the E of ``-EWerror``.
_OPTION: Final = re.compile(r"-([bBdEiIOPqRsStuvx]*)")
_TAKES_NEXT_ARGUMENT: Final = ("W", "X", "-check-hash-based-pycs")
_WITHOUT_SEED_FLAGS: Final = str.maketrans({"E": "", "R": "", "I": "sP"})  # -I means -EsP


class Start:
    """How this process was started. Create it before the user's code is imported, which may change that."""

    def __init__(self) -> None:
        # A tracer or a debugger may have changed ``os.environ`` already, so that it would not load again.
        self._environ = initial_environ()
        self._directory = working_directory()
        self._is_command = _is_command()

    def use_shared_hash_seed(self, apps: Iterable[App]) -> None:
        """If the apps have workflows, execute the command again with the user's seed, or else the shared one."""
        has_workflows = any(
            spec_of(function).is_workflow for app in apps for function in app.functions.values()
        )
        chosen = self._environ.get("PYTHONHASHSEED")
        if not (has_workflows and self._is_command) or chosen == "random":
            return
        command = without_seed_flags(process_command())
        if chosen and command == process_command():
            return
        environ = self._environ
        if sys.flags.ignore_environment:  # keep the effect of -E, which pipx adds
            environ = {name: environ[name] for name in environ if not name.startswith("PYTHON")}
        execute_again(command, self._directory, environ | {"PYTHONHASHSEED": chosen or HASH_SEED})


def _is_command() -> bool:
    """Return whether this process's command line asks for this command, so that it would do so again.

    It does not in a program that passes its own arguments, such as a test, or that Python has read from stdin.
    """
    program, *arguments = sys.argv
    is_named = click.get_current_context().info_name in arguments
    return is_named and program != "-" and sys.orig_argv[-len(arguments) :] == arguments


def without_seed_flags(command: list[str]) -> list[str]:
    """Return a command line of Python without -E, -I and -R, with which it ignores PYTHONHASHSEED."""
    arguments = iter(command)
    kept = [next(arguments)]
    for argument in arguments:
        option = _OPTION.match(argument)
        if option is None or argument in ("-", "--"):
            return [*kept, argument, *arguments]
        flags, rest = option[1].translate(_WITHOUT_SEED_FLAGS), argument[option.end(1) :]
        if flags or rest:
            kept.append(f"-{flags}{rest}")
        if rest.startswith(("c", "m")):
            break
        if rest in _TAKES_NEXT_ARGUMENT:
            kept.append(next(arguments))
    return [*kept, *arguments]
