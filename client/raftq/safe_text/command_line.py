"""Build shell commands that users can copy and paste safely. Pure."""

from collections.abc import Mapping
from shlex import quote


def quoted(text: str) -> str:
    """Quote a word for the shell, so that people can still read it: ``"it's"`` and not ``'it'"'"'s'``."""
    is_safe_in_double_quotes = set("$`\\!").isdisjoint(text)
    if "'" in text and is_safe_in_double_quotes:
        return '"' + text.replace('"', '\\"') + '"'
    return quote(text)


def options_of(fields: Mapping[str, object]) -> str:
    """Return the quoted options for the fields of a request, such as ``--key-prefix 'a b'``."""
    return " ".join(
        f"--{name.replace('_', '-')} {quoted(str(value))}" for name, value in fields.items()
    )


def command_line(command: str, *names: str, options: str = "") -> str:
    """Return a command line whose arguments are untrusted names.

    A queue can be named ``--url=raftq://…``. If the command took that for an option, it would send the user's token to
    that address. So if a name begins with ``-``, the names are placed after ``--``.

    Args:
        command: such as ``raftq requeue``.
        names: queue names or task ids, not yet quoted.
        options: further options, already quoted for the shell.
    """
    words = " ".join(map(quoted, names))
    parts = (command, words, options)
    if any(name.startswith("-") for name in names):
        parts = (command, options, f"-- {words}")
    return " ".join(filter(None, parts))
