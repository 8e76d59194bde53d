"""Give all processes that replay workflows one hash seed, so that a set of strings has one order in each replay.

The seed is fixed, because one from the cluster would need a node, and would change with a move to another cluster. So
it is public, and lets an attacker craft keys that make dicts slow. Workers without workflows keep their random seed.
"""

import os
import sys
from collections.abc import Iterable
from pathlib import PurePath
from typing import Final

import click

from raftq.app import App
from raftq.jobs.definition import spec_of
from raftq.supervisor.command_line import execute_again, working_directory

HASH_SEED: Final = "1"  # waiting workflows depend on it, so it may never change


class Start:
    """How this process was started. Create it before the user's code is imported, which may change that."""

    def __init__(self) -> None:
        self._environ = dict(os.environ)
        self._directory = working_directory()
        self._is_command = _is_command()

    def use_shared_hash_seed(self, apps: Iterable[App]) -> None:
        """If the apps have workflows, execute the command again with the shared seed, unless the user has set one."""
        has_workflows = any(
            spec_of(function).is_workflow for app in apps for function in app.functions.values()
        )
        chosen = self._environ.get("PYTHONHASHSEED")
        if not (has_workflows and self._is_command) or chosen == "random":
            return
        if sys.flags.ignore_environment:
            raise click.UsageError(
                "Workflows need a fixed hash seed, but Python ignores PYTHONHASHSEED: start it without -E and -I."
            )
        if not chosen:
            execute_again(self._directory, self._environ | {"PYTHONHASHSEED": HASH_SEED})


def _is_command() -> bool:
    """Return whether this process is the ``raftq`` command, and not a program that calls it as a function."""
    program, *arguments = sys.argv
    path = PurePath(program)
    is_raftq = path.stem == "raftq" or path.match("raftq/__main__.py") or path.match("raftq/cli/*")
    return is_raftq and sys.orig_argv[-len(arguments) :] == arguments
