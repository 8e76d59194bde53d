"""Choose the tests that ``scripts/check`` runs for the changed files on stdin, and print their paths.

A package is tested by the folder of its name in ``tests/unit``. A change that breaks another package shows in
``scripts/test`` or in CI.
"""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests import tiers

ROOT: Final = Path(__file__).resolve().parents[2]
# Nearly any change can break a convention, or make a generated page stale.
ALWAYS: Final = ("tests/unit/test_reference_pages.py", "tests/unit/test_repository_conventions.py")
# Pairs of a source prefix and a test path. A file uses the first matching pair whose test path exists. "{}" stands for
# the name that follows the prefix, without ".py".
TESTS_BY_PREFIX: Final = (
    ("client/raftq/app.py", "tests/unit/jobs/"),
    ("client/raftq/django/", "tests/unit/adapters/"),
    ("client/raftq/", "tests/unit/{}/"),
    ("client/raftq/", "tests/unit/test_{}.py"),
    ("client/raftq/", "tests/unit/client/"),
    ("cluster/raftq_cluster/backends/postgres/", "tests/conformance/postgres/"),
    ("cluster/raftq_cluster/backends/", "tests/unit/backends/{}/"),
    ("cluster/raftq_cluster/dashboard/", "tests/integration/web/"),
    ("cluster/raftq_cluster/dialects/", "tests/conformance/{}/"),
    ("cluster/raftq_cluster/servers/", "tests/unit/servers/{}/"),
    ("cluster/raftq_cluster/", "tests/unit/{}/"),
    ("cluster/raftq_cluster/", "tests/unit/test_{}.py"),
    ("cluster/raftq_cluster/", "tests/unit/node/"),
    ("scripts/lib/", "tests/unit/{}/"),
    ("scripts/lib/", "tests/unit/test_{}.py"),
    ("tests/", "tests/unit/{}/"),
    ("tests/", "tests/unit/test_{}.py"),
)


def choose(changed: Iterable[str]) -> list[str]:
    """Return the test files and folders for paths relative to the checkout, sorted. A folder ends with a slash."""
    chosen = {*ALWAYS, *(tests for path in changed for tests in _tests_of(Path(path)))}
    return sorted(tests for tests in chosen if not tests.startswith(tuple(chosen - {tests})))


def _tests_of(path: Path) -> list[str]:
    if path.name == "DESIGN.md":
        return []
    if path.is_relative_to("tests/support"):
        return _importers_of(path)
    if path.is_relative_to("client/raftq/wire"):
        # The tests of the verbs and the service check rules for all documents.
        return ["tests/unit/wire/", "tests/unit/apis/", "tests/unit/service/"]
    candidates = [
        tests.format(str(path).removeprefix(prefix).partition("/")[0].removesuffix(".py"))
        for prefix, tests in TESTS_BY_PREFIX
        if str(path).startswith(prefix)
    ]
    if path.is_relative_to("tests") and path.match("test_*.py"):
        candidates = [str(path)]
    elif path.name == "conftest.py":
        candidates = [f"{path.parent}/"]
    return [tests for tests in candidates if (ROOT / tests).exists()][:1]


def _importers_of(module: Path) -> list[str]:
    package = ".".join(module.parent.parts)
    imports = (f"from {package}.{module.stem} import", f"from {package} import {module.stem}")
    return [
        str(path.relative_to(ROOT))
        for path in ROOT.glob("tests/unit/**/test_*.py")
        if any(line.startswith(imports) for line in path.read_text("utf-8").splitlines())
    ]


def main() -> None:
    chosen = choose(sys.stdin.read().splitlines())
    checked = [path for path in chosen if tiers.must_collect("check", path)]
    if others := [path for path in chosen if path not in checked]:
        print("Also affected, and left to you: scripts/test --all", *others, file=sys.stderr)
    print(*checked)


if __name__ == "__main__":
    main()
