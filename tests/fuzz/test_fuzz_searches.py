"""A fuzzing run counts as clean only if it ran to completion."""

from pathlib import Path

import pytest

from tests.fuzz.__main__ import Search

pytestmark = pytest.mark.weekly

CRASH = Path("crashes/votes-crash-1")


@pytest.mark.parametrize(
    ("executions", "crashes", "code", "is_clean", "summary"),
    [
        (900, [], 0, True, "none"),
        (900, [CRASH], 77, False, f"{CRASH} did not complete (exit code 77)"),
        (900, [], 77, False, "did not complete (exit code 77)"),  # a known crash
        (0, [], 1, False, "did not complete (exit code 1)"),  # atheris is missing
        (0, [], 0, False, "did not complete (exit code 0)"),
    ],
)
def test_search_that_ended_early_is_not_clean(
    executions: int, crashes: list[Path], code: int, is_clean: bool, summary: str
) -> None:
    done = Search("votes", 1.0, executions, 3, 40, crashes, code)
    assert done.is_clean() is is_clean
    assert done.crash_summary() == summary
