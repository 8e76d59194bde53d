"""An option that takes one value is refused if it gets two. The tests of the commands check that for each option."""

import click
import pytest
from click.testing import CliRunner

from raftq.system.click_command import StrictGroup


@click.group(cls=StrictGroup)
@click.option("--url")
def tool(url):
    click.echo(url)


@tool.command()
@click.option("--url")
@click.option("--id", multiple=True)
def show(url, **_):
    click.echo(url)


@pytest.mark.parametrize(
    ("line", "exit_code"),
    [
        ("show --url a --url a --id 1 --id 2", 0),
        ("show --url a --url b", 2),
        ("--url a show --url b", 2),
    ],
)
def test_strict_command_refuses_only_different_values_for_a_single_option(line, exit_code):
    result = CliRunner().invoke(tool, line.split())
    assert (result.exit_code, "more than once" in result.output) == (exit_code, bool(exit_code))


def test_strict_command_lets_completion_parse_a_repetition():
    context = show.make_context("show", ["--url", "a", "--url", "b"], resilient_parsing=True)
    assert context.params["url"] == "b"
