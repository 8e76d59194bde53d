"""Divide the tests between ``scripts/test``, which needs only Python and a few minutes, and the rest of ``.ci/run``.

The variable ``RAFTQ_TEST_TIER`` selects ``quick`` or ``rest``; without it, every test runs. One function decides both
tiers, so each test is in exactly one of them. ``scripts/check`` sets it to ``check``, which selects the fast tests of
both tiers that need only Python.

Folders and marks decide. ``proof`` adds a slow test to the quick tier, because it proves the product as a whole.
``needs_tools`` leaves a file to the rest, because it needs the dependency group "test", or a program such as openssl.
These two marks are found in a file's text, because the quick tier cannot import every file.
"""

import re
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
# The quick tier has the fast tests in these folders: the unit tests of the queue itself, and the conformance suites.
QUICK_FOLDERS: Final = (
    "tests/unit/backends/",
    "tests/unit/client/",
    "tests/unit/codec/",
    "tests/unit/core/",
    "tests/unit/model/",
    "tests/unit/safe_text/",
    "tests/unit/servers/http/",
    "tests/unit/servers/text/",
    "tests/unit/system/",
    "tests/unit/transport/",
    "tests/unit/wire/",
    "tests/unit/worker/",
    "tests/conformance/backend/",
    "tests/conformance/http/",
    "tests/conformance/jobs/",
    "tests/conformance/text/",
    "tests/conformance/worker/",
    "tests/conformance/workflows/",
)
CHECK_FOLDERS: Final = ("tests/unit/", *QUICK_FOLDERS)
EXCLUDED_FOLDER: Final = "tests/unit/adapters/"  # which needs the frameworks
# A test with one of these in its id runs on PostgreSQL, or through another shard.
EXCLUDED_WORDS: Final = ("postgres", "elsewhere")
_MARK: Final = re.compile(r"pytest\.mark\.(proof|needs_tools)\b")


def is_in(tier: str, test_id: str, *, is_slow: bool, is_proof: bool = False) -> bool:
    """Return whether a test, such as ``tests/unit/test_a.py::test_b[case]``, is in a tier."""
    if tier == "rest":
        return not is_in("quick", test_id, is_slow=is_slow, is_proof=is_proof)
    if tier == "quick" and is_proof:
        return True
    excluded = (EXCLUDED_FOLDER, *files_by_mark()["needs_tools"])
    is_excluded = test_id.startswith(excluded) or any(word in test_id for word in EXCLUDED_WORDS)
    folders = QUICK_FOLDERS if tier == "quick" else CHECK_FOLDERS
    return test_id.startswith(folders) and not (is_slow or is_excluded)


def must_collect(tier: str, path: str) -> bool:
    """Return whether a tier may have tests in a file, or in a folder whose path ends with a slash."""
    if tier == "rest":
        return True
    targets = (*QUICK_FOLDERS, *files_by_mark()["proof"]) if tier == "quick" else CHECK_FOLDERS
    return any(each.startswith(path) for each in targets) or is_in(tier, path, is_slow=False)


@cache
def files_by_mark() -> dict[str, list[str]]:
    """Return the test files that have the mark ``proof``, and those that have ``needs_tools``."""
    files: dict[str, list[str]] = {"proof": [], "needs_tools": []}
    for path in ROOT.glob("tests/**/test_*.py"):
        for mark in set(_MARK.findall(path.read_text("utf-8"))):
            files[mark].append(path.relative_to(ROOT).as_posix())
    return files
