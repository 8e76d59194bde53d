"""Commands that are proposed to people."""

import shlex

import pytest

from raftq.safe_text.command_line import command_line, options_of, quoted


@pytest.mark.parametrize(
    ("names", "line"),
    [
        (("/mail/err",), "raftq requeue /mail/err --all"),
        (("a b", "$(id)"), "raftq requeue 'a b' '$(id)' --all"),
        (("--url=raftq://h:1",), "raftq requeue --all -- --url=raftq://h:1"),
        (("/a", "-x"), "raftq requeue --all -- /a -x"),
    ],
)
def test_command_line_keeps_names_from_parsing_as_options(names, line):
    assert command_line("raftq requeue", *names, options="--all") == line
    assert [word for word in shlex.split(line) if word in names] == list(names)


def test_options_of_quotes_values() -> None:
    assert options_of({"key_prefix": "a b", "since": 5}) == "--key-prefix 'a b' --since 5"


def test_quoted_uses_double_quotes_only_where_the_shell_expands_nothing() -> None:
    assert quoted("""it's "x\"""") == '"it\'s \\"x\\""'
    assert shlex.split(quoted("it's $HOME")) == ["it's $HOME"]
    assert not quoted("it's $HOME").startswith('"')
