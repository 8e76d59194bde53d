"""Every ``raftq`` and ``raftqd`` command in the manual or in a message exists, with the options that it has there."""

import ast
import re
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import click
import pytest

from raftq.cli.commands import LazyGroup, load
from raftq.cli.main import root
from raftq.safe_text import command_line as command_lines
from raftq.wire.documents import TaskFilter
from raftq_cluster.config.settings import OPTIONS
from raftq_cluster.process.cli import raftqd

ROOT = Path(__file__).resolve().parents[3]
GUIDES = ("README.md", "docs/*.md", "docs/jobs/*.md", "docs/workflows/*.md")
PAGES = [page for pattern in GUIDES for page in sorted(ROOT.glob(pattern))]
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


SOURCES = [*(ROOT / "client/raftq").rglob("*.py"), *(ROOT / "cluster/raftq_cluster").rglob("*.py")]
ADVICE = re.compile(r"\braftqd? [a-z](?:'[X*]'|(?!raftq)[^,;:()'`.|\n])*")


def texts(tree: ast.AST) -> Iterator[str]:
    """Yield the string literals of a module, without docstrings. X stands for an interpolated value."""
    skipped = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr):
            skipped.add(node.value)
        elif isinstance(node, ast.JoinedStr):
            skipped.update(node.values)
            yield "".join(it.value if isinstance(it, ast.Constant) else "X" for it in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
            yield node.value


def unknown_words(line: str) -> list[str]:
    """Return the subcommand or the options of an advised command that do not exist. Prose may follow it."""
    program, *args = line.split()
    command = root if program == "raftq" else raftqd
    while isinstance(command, click.Group) and args:
        if (child := command.get_command(click.Context(command), args[0])) is None:
            break
        command, args = child, args[1:]
    # Without an option or an argument, it is prose, such as "raftq needs no tables".
    if command in (root, raftqd) and not args[0].startswith("-"):
        is_prose = args[0] in PROSE or not re.match(r"raftqd? [a-z-]+ (--|[A-Z])", line)
        return [] if is_prose else args[:1]
    if isinstance(command, click.Group) and args and args[0][0].islower() and args[0] not in PROSE:
        return args[:1]
    if command.context_settings.get("ignore_unknown_options"):  # it passes them on
        return []
    return [it for it in re.findall(r"(?<= )--[a-z-]+", line) if it not in options_of([command])]


@pytest.fixture(scope="module")
def trees() -> dict[Path, ast.AST]:
    sources = {path: path.read_text("utf-8") for path in SOURCES}
    return {
        path: ast.parse(text) for path, text in sources.items() if re.search("raftqd? |--", text)
    }


def test_advised_commands_exist(trees) -> None:
    lines = {it for tree in trees.values() for each in texts(tree) for it in ADVICE.findall(each)}
    lines |= {
        *ADVICE.findall(re.sub("{{.*?}}", "X", (ROOT / "deploy/alerts.yml").read_text("utf-8")))
    }
    assert len(lines) > 100
    assert all(map(unknown_words, ("raftq queues stop X", "raftqd repair X", "raftq move X --go")))
    assert {line: unknown for line in lines if (unknown := unknown_words(line))} == {}


def built_commands(tree: ast.AST) -> Iterator[str | None]:
    """Yield the command of each call of ``command_line``, or None if its name or its options are computed."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "command_line":
            command, *names = map(literal, node.args)
            options = [literal(it.value) for it in node.keywords]
            yield (
                None
                if "X" in (*command.split(), *options)
                else " ".join([command, *names, *options])
            )


def literal(node: ast.expr) -> str:
    return next(texts(node)) if isinstance(node, ast.Constant | ast.JoinedStr) else "X"


FILTERS = command_lines.options_of(dict.fromkeys(TaskFilter.__struct_fields__, "X"))
# What the modules that compute a command's name or options can advise.
COMPUTED = {
    "actions.py": [f"raftq fork X {FILTERS} --all"],
    "failure_details.py": ["raftq requeue X --error X --all --group X"],
    "forks.py": ["raftq fork X --step X"],
    "get.py": ["raftq get X --task-key X"],
    "jobs.py": [f"raftq jobs X {FILTERS} --state X --text X"],
    "queue_settings.py": ["raftq queues set X --rate 1/s --max-running 1"],
    "rm.py": [f"raftq cancel X {FILTERS} --state X"],
    "task_problems.py": [f"raftq {it} X --err X --error X --all" for it in ("requeue", "fork")],
    "topics.py": ["raftq history X --text X"],
    "undo_advice.py": ["raftq requeue X --state X --since X --group X --key-prefix X"],
    "waiting_reasons.py": [
        "raftq queues set X --group X --max-running X --max-running-per-group X --rate X --order X",
        "raftq queues resume X --group X",
        "raftq queues pause X",
    ],
    "workflow_problems.py": ["raftq requeue X", "raftq cancel X"],
}


def is_complete(args: list[str]) -> bool:
    """Return whether a command has these options and this number of arguments. Their values are not checked."""
    command = root
    while isinstance(command, click.Group) and args and not args[0].startswith("-"):
        command, args = command.get_command(click.Context(command), args[0]), args[1:]
    try:
        values, extra, _ = command.make_parser(click.Context(command)).parse_args(args)
    except click.UsageError:
        return False
    required = [values.get(it.name) for it in command.params if it.required]
    return not extra and all(isinstance(it, str | tuple) and it for it in required)


def test_built_commands_parse(trees) -> None:
    found = [(path.name, line) for path, tree in trees.items() for line in built_commands(tree)]
    assert {name for name, line in found if line is None} == COMPUTED.keys()
    lines = [line for _, line in found if line and line.startswith("raftq ")]
    assert len(lines) > 20
    lines += [line for each in COMPUTED.values() for line in each]
    assert [line for line in lines if not is_complete(shlex.split(line)[1:])] == []
    assert not any(map(is_complete, (["move", "X"], ["rerun", "X", "X"], ["cancel", "X", "--to"])))


def all_commands(command: click.Command) -> Iterator[click.Command]:
    yield command
    children = map(load, getattr(command, "entries", {}).values())
    for child in (*children, *getattr(command, "commands", {}).values()):
        yield from all_commands(child)


def options_of(commands: Iterable[click.Command]) -> set[str]:
    params = [param for command in commands for param in command.params]
    return {"--help", *(name for it in params for name in (*it.opts, *it.secondary_opts))}


def test_advised_options_exist(trees) -> None:
    """In a subcommand's module, an option without a command before it must be one of that subcommand."""
    commands = [*all_commands(root), *all_commands(raftqd)]
    of_nodes = options_of([*all_commands(raftqd)]) | {option.flag for option in OPTIONS.values()}
    anywhere = options_of(commands)
    unknown = set()
    for path, tree in trees.items():
        module = f"raftq.cli.subcommands.{path.stem}" if path.parent.name == "subcommands" else ""
        own = [it for it in commands if it.callback and it.callback.__module__ == module]
        for text in texts(tree):
            is_own = own and " " in text and not re.search(r"raftqd? ", text)
            known = of_nodes | (options_of(own) if is_own else anywhere)
            named = re.findall(r"(?<![\w-])--[a-z][a-z-]*[a-z](?![\w-])", text)
            unknown |= {(path.name, it) for it in named if it not in known}
    # These follow other commands: pip install, and raftq cancel.
    assert unknown - {("library_check.py", "--force-reinstall"), ("rm.py", "--state")} == set()


# In quotes, in backticks, as the first word of a shell command, or after a colon. Elsewhere, "raftq" begins a sentence.
MENTION = re.compile(
    r"(?:(?<!\w)[`'\"]|^ {4}|[|$] |\w: )raftq ([a-z][a-z-]*(?: [a-z][a-z-]*)?)", re.MULTILINE
)
MENTIONING = (
    "README.md", "docs/**/*.md", "docs/examples/**/*.*[ys]", "client/raftq/**/*.py", "cluster/raftq_cluster/**/*.py",
    "cluster/raftq_cluster/**/*.js", "c*/raftq*/**/*.md", "deploy/**/*.y*ml", "scripts/**/*.py", "scripts/*.d/*",
)  # fmt: skip
# Sentences, the node's ready line, and the messages between nodes.
PROSE = {
    "has", "queue", "loses", "private", "needs", "supports", "cannot", "lists", "or",
    "ready", "hello", "challenge", "welcome", "refusal",
}  # fmt: skip


def is_command(words: str) -> bool:
    name, _, second = words.partition(" ")
    command = root.get_command(click.Context(root), name)
    if isinstance(command, LazyGroup) and second:
        return second in command.entries
    return command is not None


def test_mentioned_commands_exist() -> None:
    paths = [path for pattern in MENTIONING for path in ROOT.glob(pattern) if path.is_file()]
    lines = ((line, path.name) for path in paths for line in path.read_text("utf-8").split("\n"))
    mentions = {
        it: name for line, name in lines if "raftq " in line for it in MENTION.findall(line)
    }
    assert {"task put", "requeue"} <= mentions.keys()
    unknown = {it: name for it, name in mentions.items() if not is_command(it)}
    assert {it: name for it, name in unknown.items() if it.split()[0] not in PROSE} == {}


def test_examples_read_no_variable_of_the_node() -> None:
    """One ``.env`` file must work for an application and its nodes."""
    paths = [*(ROOT / "docs/examples").rglob("*.py"), ROOT / "docs/typescript.md"]
    used = {it for path in paths for it in re.findall(r"RAFTQ_\w+", path.read_text("utf-8"))}
    assert "RAFTQ_URL" in used
    assert not used & {option.variable for option in OPTIONS.values()}
