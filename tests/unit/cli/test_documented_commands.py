"""Every ``raftq`` and ``raftqd`` command in the manual exists, with the options that the manual gives it."""

import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import click
import pytest

from raftq.cli.main import root
from raftq_cluster.process.cli import raftqd

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
BLOCK = re.compile(r"(?:^ {4,}[^\n]*\n)+|^```sh\n.*?^```", re.MULTILINE | re.DOTALL)
END_OF_COMMAND = frozenset({"|", "||", "&&", "&", ";", ">", "<", ">>", "2>"})


def commands() -> Iterator[tuple[str, str]]:
    for page in PAGES:
        for block in BLOCK.findall(page.read_text("utf-8")):
            text = block.replace("\\\n", " ")
            for line in re.findall(r"^ *(raftqd? (?!ready ).*)$", text, re.MULTILINE):
                yield page.name, line


def words(line: str) -> list[str]:
    """Give the words of the command itself, without ``…``, which stands for more of them."""
    lexer = shlex.shlex(re.sub(r"\$\([^)]*\)", "X", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    found = []
    for word in lexer:
        if word in END_OF_COMMAND:
            break
        found.append(word)
    return [word for word in found if word != "…"]


def read(command: click.Command, name: str, args: list[str], parent: click.Context | None) -> None:
    """Read a command line as click does before it runs the command."""
    context = command.make_context(name, args, parent)
    # The attribute has had its underscore since click 8.2.
    (subcommand,) = [it for key, it in vars(context).items() if key.endswith("protected_args")]
    if isinstance(command, click.Group) and subcommand:
        name, child, rest = command.resolve_command(context, [*subcommand, *context.args])
        assert child is not None
        read(child, name or "", rest, context)


@pytest.mark.parametrize(("page", "line"), list(commands()))
def test_documented_command_parses(page: str, line: str) -> None:
    program, *args = words(line)
    # Some commands end the program, and some name files of the reader.
    with suppress(click.exceptions.Exit, FileNotFoundError):
        read(root if program == "raftq" else raftqd, program, args, None)
