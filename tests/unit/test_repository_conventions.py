"""Conventions that no linter checks: sizes, names, who may import what, what lies where."""

import ast
import logging
import os
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
SOURCE_ROOTS: Final = ("client", "cluster", "scripts", "tests")
MAX_FUNCTION_LINES: Final = 50
# Directories that no clone has, or that tools fill.
NOT_OURS: Final = frozenset({"__pycache__", "node_modules", "build", "dist"})
TEXT_SUFFIXES: Final = frozenset(
    {"", ".md", ".py", ".toml", ".txt", ".yml", ".yaml", ".json", ".sh", ".sql", ".js", ".html"}
)
# These look behind only after their first characters, because a pattern that starts with a literal is far faster.
MACHINE_PATHS: Final = re.compile(r"/(?<![\w.$}{~-]/)(?:work|root|home|Users|farm)/\w")
SCRIPT: Final = re.compile(r"scripts/(?<!\wscripts/)(?:(e2e|generate) ([a-z][\w-]+)|[\w./-]*\w)")
LINK: Final = re.compile(r"(?<!!)\[[^\]]*\]\(([^)\s]+)\)")
HEADING: Final = re.compile(r"^#+ (.+)$", re.MULTILINE)
CODE_BLOCK: Final = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
UNFINISHED: Final = re.compile(
    r"(?:TO" r"DO|FIX" r"ME|X(?<!\wX)XX|NotImplemented" r"Error|mark\.sk" r"ip)\b"
)

# Spares the parsing of most modules.
MAY_BIND_IT: Final = re.compile(r"\bit(?: in | :?=|[,:)])")
REAL_TIME: Final = re.compile(r"mark\.real_time|asyncio\.run\(")
WORD: Final = re.compile(r"\w+")
COMMENT: Final = re.compile(r"#.*")
# In docstrings: names in backquotes, and the errors that a section "Raises:" lists.
NAMED: Final = re.compile(r"``([A-Za-z_][\w.]*)``|:\w+:`~?([\w.]+)`|^ +(\w+Error): ", re.MULTILINE)
ARGUMENTS: Final = re.compile(r"^Args:\n((?:    .*\n?|\n)*)", re.MULTILINE)
NAMED_ELSEWHERE: Final = frozenset({"psql"})


def files() -> Iterator[Path]:
    """Every file of the checkout that is written by hand, relative to the root."""
    for folder, folders, names in os.walk(ROOT):
        inside = folder != str(ROOT)
        folders[:] = [
            name
            for name in folders
            if name not in NOT_OURS
            and not name.endswith(".egg-info")
            and (not name.startswith(".") or (not inside and name in {".ci", ".github"}))
        ]
        for name in names:
            if not name.startswith("."):
                yield (Path(folder) / name).relative_to(ROOT)


@cache
def modules() -> list[Path]:
    return sorted(
        path for path in files() if path.suffix == ".py" and path.parts[0] in SOURCE_ROOTS
    )


class Facts(NamedTuple):
    """What the rules ask of a module.

    Its syntax tree is not kept: the collector would look through all of them for ever.
    """

    says_what_it_is: bool
    functions: tuple[tuple[int, str, int], ...]  # line, name, lines without the docstring
    sleeps: tuple[int, ...]  # lines of unit tests that wait for time to pass
    untaken: tuple[str, ...]  # arguments that a class documents, and its constructor does not take
    shadowed: tuple[str, ...]  # names in the annotations of a class that are also its methods


@cache
def facts(path: Path) -> Facts:
    text = (ROOT / path).read_text(encoding="utf-8")
    module = ast.parse(text)
    functions, untaken, shadowed = [], list[str](), list[str]()
    for node in statements(module):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            functions.append((node.lineno, node.name, body_lines(node)))
        elif isinstance(node, ast.ClassDef):
            untaken += untaken_arguments(node)
            shadowed += shadowed_types(node)
    is_unit_test = path.parts[:2] == ("tests", "unit")
    sleeps = tuple(real_sleeps(module)) if is_unit_test and ".sleep(" in text else ()
    says = ast.get_docstring(module) is not None
    return Facts(says, tuple(functions), sleeps, tuple(untaken), tuple(shadowed))


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Return all statements in a node, at any depth, without the expressions that they are made of."""
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, block, ()):
            yield child
            yield from statements(child)


def untaken_arguments(node: ast.ClassDef) -> list[str]:
    listed = ARGUMENTS.search(ast.get_docstring(node) or "")
    made = [part for part in node.body if getattr(part, "name", "") == "__init__"]
    if not (listed and made):
        return []
    taken = {part.arg for each in made for part in ast.walk(each) if isinstance(part, ast.arg)}
    named = re.findall(r"^    \*?(\w+): ", listed[1], re.MULTILINE)
    return [f"{node.name}: {name}" for name in named if name not in taken]


def shadowed_types(node: ast.ClassDef) -> list[str]:
    methods = [it for it in node.body if isinstance(it, ast.FunctionDef | ast.AsyncFunctionDef)]
    annotations = [it.annotation for it in node.body if isinstance(it, ast.AnnAssign)]
    for method in methods:
        arguments = [it for it in ast.walk(method.args) if isinstance(it, ast.arg)]
        annotations += filter(None, [method.returns, *(it.annotation for it in arguments)])
    named = {it.id for each in annotations for it in ast.walk(each) if isinstance(it, ast.Name)}
    return [f"{node.name}.{method.name}" for method in methods if method.name in named]


def real_sleeps(module: ast.Module) -> Iterator[int]:
    """Yield the lines that wait for real time. On virtual time, ``asyncio.sleep`` does not."""
    texts = {part: ast.unparse(part) for part in module.body}
    marks = "".join(text for text in texts.values() if text.startswith("pytestmark"))
    for part, text in texts.items():
        waiting = {"time", "asyncio"} if REAL_TIME.search(marks + text) else {"time"}
        calls = [node for node in ast.walk(part) if isinstance(node, ast.Call)]
        yield from (call.lineno for call in calls if is_sleep(call, waiting))


def is_sleep(call: ast.Call, modules: set[str]) -> bool:
    function = call.func
    return (
        isinstance(function, ast.Attribute)
        and function.attr == "sleep"
        and ast.unparse(function.value) in modules
        and ast.unparse(call.args[0]) != "0"
    )


def body_lines(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Lines from ``def`` to the end, the docstring not counted."""
    lines = (function.end_lineno or function.lineno) - function.lineno + 1
    if ast.get_docstring(function, clean=False) is not None:
        said = function.body[0]
        lines -= (said.end_lineno or said.lineno) - said.lineno + 1
    return lines


def test_module_discovery_finds_modules() -> None:
    assert len(modules()) > 20


def test_functions_are_within_line_limit() -> None:
    long = [
        f"{path}:{line} {name} has {count} lines"
        for path in modules()
        for line, name, count in facts(path).functions
        if count > MAX_FUNCTION_LINES
    ]
    assert long == []


def test_files_contain_no_machine_specific_paths() -> None:
    found = []
    for path in files():
        if path.suffix in TEXT_SUFFIXES:
            text = (ROOT / path).read_text("utf-8", errors="replace")  # vectors hold odd bytes
            found += [f"{path}: {match[0]}…" for match in MACHINE_PATHS.finditer(text)]
    assert found == []


def test_modules_import_no_helpers_from_test_modules() -> None:
    pattern = re.compile(r"^\s*from tests\S*\.test_\w+ import", re.MULTILINE)
    assert [path for path in modules() if pattern.search((ROOT / path).read_text("utf-8"))] == []


def test_modules_contain_no_todo_markers() -> None:
    found = [
        f"{path}: {match[0]}"
        for path in modules()
        for match in UNFINISHED.finditer((ROOT / path).read_text("utf-8"))
    ]
    assert found == []


def test_variables_are_named_for_what_they_hold() -> None:
    sources = {
        path: (ROOT / path).read_text("utf-8") for path in modules() if path.parts[0] != "tests"
    }
    found = [
        f"{path}:{node.lineno} has a variable named 'it'"
        for path, source in sources.items()
        if MAY_BIND_IT.search(source)
        for node in ast.walk(ast.parse(source))
        if (isinstance(node, ast.Name) and node.id == "it")
        or (isinstance(node, ast.arg) and node.arg == "it")
    ]
    assert found == []


def product_source() -> str:
    paths = [path for path in modules() if path.parts[0] in {"client", "cluster"}]
    return "\n".join((ROOT / path).read_text("utf-8") for path in paths)


def test_patterns_do_not_end_in_dollar_sign() -> None:
    """Python's dollar sign also matches before a final newline."""
    pattern = r'(?:pattern=|re\.(?:compile|match|search)\()\w*".*\$"(?!, re\.MULTILINE)'
    assert re.findall(pattern, product_source()) == []


def test_exact_class_checks_name_no_struct_with_subclasses() -> None:
    """Such a check misses the subclasses, such as ``LongPoll`` and ``ClaimReplayed``."""
    source = product_source()
    parents = set(re.findall(r"^class \w+\((?:\w+\.)?(\w+), frozen=True", source, re.MULTILINE))
    checked = re.findall(r"type\([\w.\[\]-]+\) (?:is not|is|==|!=) (?:\w+\.)?(\w+)", source)
    assert {"Claim", "Claimed"} <= parents
    assert "Modify" in checked
    assert parents.intersection(checked) == set()


def test_modules_have_docstrings() -> None:
    silent = [
        str(path)
        for path in modules()
        if path.name != "__init__.py" and not facts(path).says_what_it_is
    ]
    assert silent == []


@cache
def anchors(page: Path) -> frozenset[str]:
    """Names under which GitHub links to the headings of a page."""
    text = CODE_BLOCK.sub("", page.read_text("utf-8"))
    titles = [
        LINK.sub(lambda link: link[0][1:].partition("]")[0], one) for one in HEADING.findall(text)
    ]
    return frozenset(re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles)


def test_markdown_links_resolve() -> None:
    broken = []
    for path in files():
        if path.suffix == ".md":
            for link in LINK.findall((ROOT / path).read_text("utf-8")):
                name, _, anchor = link.partition("#")
                target = ROOT / path.parent / name if name else ROOT / path
                if "://" in link or (target.exists() and not anchor):
                    continue
                if not (target.suffix == ".md" and target.exists() and anchor in anchors(target)):
                    broken.append(f"{path}: {link}")
    assert broken == []


def test_docstrings_reference_only_existing_names() -> None:
    """A name that was changed everywhere else misleads readers where the old one remains."""
    known, named = set(NAMED_ELSEWHERE), set()
    for path in files():
        if path.suffix in {".py", ".sql", ".toml"}:
            known |= {path.stem, *path.parts}
            # Whatever stands between triple quotes is prose, with so few exceptions that they do not matter.
            code = (ROOT / path).read_text("utf-8").split('"""')
            known |= set(WORD.findall(COMMENT.sub("", "\n".join(code[::2]))))
            if path.parts[0] in {"client", "cluster"} and path.suffix == ".py":
                found = NAMED.findall("\n".join(code[1::2]))
                named |= {(f"{path}", "".join(names)) for names in found}
    unknown = [
        f"{path}: {name}" for path, name in sorted(named) if not known.issuperset(name.split("."))
    ]
    assert len(named) > 1_000
    assert unknown == []


def function_names(path: Path) -> Iterator[str]:
    """Yield the names of a module's functions, and those of its methods as ``Class.method``."""
    for node in ast.parse((ROOT / path).read_text("utf-8")).body:
        prefix, parts = (
            (f"{node.name}.", node.body) if isinstance(node, ast.ClassDef) else ("", [node])
        )
        for part in parts:
            if isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef):
                yield prefix + part.name


def test_raft_rules_name_existing_functions_and_tests() -> None:
    backend = Path("cluster/raftq_cluster/backends/raft")
    section = (ROOT / backend / "DESIGN.md").read_text("utf-8").split("\n## ")[1]
    tables = [part.splitlines()[2:] for part in section.split("\n\n") if part.startswith("|")]
    rows = [line.split("|")[2:4] for table in tables for line in table]
    in_backend = [path for path in modules() if path.is_relative_to(backend)]
    functions = {name for path in in_backend for name in function_names(path)}
    test_modules = [path for path in modules() if path.name.startswith("test_")]
    tests = {name for path in test_modules for _, name, _ in facts(path).functions}
    assert 20 <= len(tables[0]) <= 30
    assert {name.strip(" `") for cell, _ in rows for name in cell.split(",")} - functions == set()
    assert {test.strip(" `") for _, test in rows} - tests == set()


def test_class_docstrings_list_only_existing_arguments() -> None:
    assert [f"{path}: {name}" for path in modules() for name in facts(path).untaken] == []


def test_methods_shadow_no_type_in_annotations() -> None:
    """Python 3.14 evaluates annotations late, in the scope of the class, so ``inspect.signature`` would raise."""
    assert [f"{path}: {name}" for path in modules() for name in facts(path).shadowed] == []


def extra_keys(path: Path) -> Iterator[object]:
    """The literal keys of each ``extra={...}`` in a module."""
    text = (ROOT / path).read_text(encoding="utf-8")
    for node in ast.walk(ast.parse(text)) if "extra={" in text else ():
        if isinstance(node, ast.keyword) and node.arg == "extra":
            keys = getattr(node.value, "keys", ())
            yield from (key.value for key in keys if isinstance(key, ast.Constant))


def test_log_calls_use_no_reserved_keys() -> None:
    """``logging`` raises ``KeyError`` for these. Ruff's G101 does not recognize a logger that is named ``_log``."""
    reserved = {"message", "asctime", *vars(logging.makeLogRecord({}))}
    product = [path for path in modules() if path.parts[0] in {"client", "cluster"}]
    used = [(str(path), key) for path in product for key in extra_keys(path)]
    assert used
    assert [(path, key) for path, key in used if key in reserved] == []


def test_module_names_of_tests_are_unique() -> None:
    names = [path.name for path in modules() if path.name.startswith("test_")]
    assert sorted(set(names)) == sorted(names)


def test_unit_tests_do_not_sleep() -> None:
    assert [f"{path}:{line}" for path in modules() for line in facts(path).sleeps] == []


def test_scripts_are_executable() -> None:
    scripts = [path for path in files() if path.parts[0] in {"scripts", ".ci"} and not path.suffix]
    assert {path.name for path in scripts} >= {"run", "test", "check", "bench", "lint", "venv"}
    assert [str(path) for path in scripts if not os.access(ROOT / path, os.X_OK)] == []


def test_e2e_says_when_to_run_each_suite() -> None:
    listing = subprocess.check_output([ROOT / "scripts/e2e"], text=True)
    explained = re.findall(r"^  (\S+) .*\n +Run it after ", listing, re.MULTILINE)
    assert set(explained) == {suite.name for suite in (ROOT / "scripts/e2e.d").iterdir()}


def test_scripts_that_are_named_exist() -> None:
    named = {
        f"scripts/{match[1]}.d/{match[2]}" if match[1] else match[0]
        for path in files()
        if path.suffix in TEXT_SUFFIXES and path.name != "CHANGELOG.md"
        for match in SCRIPT.finditer((ROOT / path).read_text("utf-8", errors="replace"))
    }
    assert len(named) > 20
    assert sorted(name for name in named if not (ROOT / name).exists()) == []
