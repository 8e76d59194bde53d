"""Print lines of text. They are escaped here, so that a task can neither control the terminal nor forge a line."""

import os
import stat
import sys
from collections.abc import Iterable

import click

from raftq.safe_text.printable import printable


def echo(*lines: str, err: bool = False, end: str = "\n", keep: str = "") -> None:
    """Print each argument as one line, with JSON escapes for all unprintable characters except those in ``keep``."""
    if lines:
        click.echo("".join([printable(line, keep) + end for line in lines]), err=err, nl=False)


def make_stdout_private() -> None:
    """If stdout is redirected into a file, let only its owner access it. Call this before printing a secret."""
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
    except OSError:  # it has no file descriptor
        return
    if stat.S_ISREG(mode) and mode & 0o077:
        try:
            os.fchmod(sys.stdout.fileno(), mode & 0o700)  # type: ignore[attr-defined,unused-ignore] # no caller runs on Windows
        except OSError:  # another user has opened it, as with sudo -u
            echo("raftq: other users may read the output file: run chmod 600 on it", err=True)


def labelled(label: str, lines: Iterable[str]) -> list[str]:
    """Return ``lines`` indented, with ``label`` before the first."""
    return [f"{'' if number else label:<10}{line}".rstrip(" ") for number, line in enumerate(lines)]


def paragraphs(blocks: Iterable[Iterable[str]]) -> list[str]:
    """Return the lines of all blocks, with an empty line between two blocks."""
    return [line for block in map(list, blocks) if block for line in ("", *block)][1:]
