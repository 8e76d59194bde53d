"""``scripts/release`` reads its arguments before it starts half an hour of work."""

import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/release"


@pytest.mark.parametrize(
    ("arguments", "exit_code"),
    [(["--help"], 0), (["--skip-tests"], 2), (["--skip-test-suite", "now"], 2)],
)
def test_release_prints_its_usage(tmp_path: Path, arguments: list[str], exit_code: int) -> None:
    copy = shutil.copy(SCRIPT, tmp_path)  # outside the checkout, it cannot start a real build
    ran = subprocess.run(["bash", copy, *arguments], capture_output=True, text=True, check=False)
    assert ran.returncode == exit_code
    assert "scripts/release [--skip-test-suite]" in (ran.stderr if exit_code else ran.stdout)
