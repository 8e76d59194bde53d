"""The command line and the working directory of this process, with which ``raftq work`` starts itself again."""

import os
import sys
from contextlib import suppress
from pathlib import Path


def process_command() -> list[str]:
    """Return the command line of this process."""
    return [sys.executable, *sys.orig_argv[1:]]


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
