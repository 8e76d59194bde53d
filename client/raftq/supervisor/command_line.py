"""The command line and the working directory of this process, with which ``raftq work`` starts itself again."""

import atexit
import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Final, NoReturn

from raftq.platforms import IS_POSIX

PIPE_VARIABLE: Final = (
    "RAFTQ_SUPERVISOR_PIPE"  # the descriptors that a worker inherits from its supervisor
)


def process_command() -> list[str]:
    """Return the command line of this process."""
    return [sys.executable, *sys.orig_argv[1:]]


def execute_again(command: list[str], directory: str, environ: Mapping[str, str]) -> NoReturn:
    """Replace this program by a new run of its command line, ``command``."""
    change_directory(directory)
    atexit._run_exitfuncs()  # execve would skip the exit hooks
    sys.stdout.flush()
    for descriptor in environ.get(PIPE_VARIABLE, "").split():
        os.set_inheritable(int(descriptor), True)
    if not IS_POSIX:  # there, execve would exit with 0 at once
        sys.exit(subprocess.call(command, env=environ))  # noqa: S603 - the same command
    # debugpy wraps ``os.execve`` to connect to its adapter, which the exit hooks have ended.
    execve: Callable[..., NoReturn] = import_module("posix").execve
    execve(sys.executable, command, environ)


def working_directory() -> str:
    """Return the working directory without resolving symlinks, because a link may point to a newer release later."""
    logical_path = os.environ.get("PWD", "")
    with suppress(OSError):
        if Path(logical_path).is_absolute() and Path(logical_path).samefile("."):
            return logical_path
    return str(Path.cwd())


def change_directory(directory: str) -> None:
    """Change the working directory. Keep the current one if ``directory`` no longer exists."""
    with suppress(OSError):
        os.chdir(directory)
