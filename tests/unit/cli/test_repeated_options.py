"""No command of ``raftq`` or ``raftqd`` drops a value of a repeated option."""

from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner
from tests.support.client.raftq_command import invoke
from tests.support.client.recording_client import RecordingClient

from raftq.cli.commands import load
from raftq.cli.error_messages import USAGE
from raftq.cli.main import root
from raftq_cluster.process.cli import raftqd


def commands(command: click.Command, *path: str) -> Iterator[tuple[str, click.Command]]:
    yield " ".join(path), command
    children = {name: load(entry) for name, entry in getattr(command, "entries", {}).items()}
    for name, child in (children | getattr(command, "commands", {})).items():
        yield from commands(child, *path, name)


COMMANDS = dict([*commands(root, "raftq"), *commands(raftqd, "raftqd")])


def conflicts(command: click.Command) -> Iterator[str]:
    """Yield, for each option that takes one value, arguments that give it two."""
    for option in command.params:
        if isinstance(option, click.Option) and not option.multiple:
            if option.secondary_opts:
                yield f"{option.opts[0]} {option.secondary_opts[0]}"
            elif not option.is_flag:
                yield f"{option.opts[0]} {'1 ' * option.nargs}{option.opts[-1]} {'2 ' * option.nargs}"


@pytest.mark.parametrize("path", COMMANDS)
def test_command_refuses_two_values_for_one_option(path: str) -> None:
    for arguments in conflicts(COMMANDS[path]):
        with pytest.raises(click.UsageError, match="is given more than once"):
            COMMANDS[path].make_context(path, arguments.split())


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("raftq history --text john --text=doe --delete", "--text"),
        ("raftq jobs -o csv --json", "--output"),
        ("raftq --url raftq://a jobs --url raftq://b", "--url"),
        ("raftq queues -o csv settings -o json", "--output"),
        ("raftqd --data-dir a config show --data-dir b", "--data-dir"),
    ],
)
def test_command_refuses_a_repetition_in_another_form_or_place(line: str, option: str) -> None:
    program, *args = line.split()
    ran = CliRunner().invoke(COMMANDS[program], args)
    assert (ran.exit_code, f"{option} is given more than once" in ran.output) == (USAGE, True)


@pytest.mark.parametrize(
    ("arguments", "name", "value"),
    [("--group a --group a", "group", "a"), ("--force --force", "force", True)],
)
def test_command_accepts_a_repetition_that_loses_nothing(arguments, name, value) -> None:
    assert COMMANDS["raftq rm"].make_context("rm", arguments.split()).params[name] == value


def test_queues_refuses_an_option_of_its_list_before_a_subcommand() -> None:
    ran = invoke(RecordingClient(), "queues", "--prefix", "/shop/", "settings")
    assert (ran.code, "cannot precede a subcommand" in ran.err) == (USAGE, True)


def test_option_with_several_values_keeps_them_all() -> None:
    context = COMMANDS["raftq queues"].make_context("queues", ["--prefix", "a", "--prefix", "b"])
    assert context.params["prefix"] == ("a", "b")
