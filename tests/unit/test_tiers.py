"""The quick tier has what the README promises, and collects every test that it selects."""

import re
from pathlib import Path, PurePosixPath

import pytest
import yaml
from tests import tiers

ROOT = Path(__file__).parents[2]


def test_quick_tier_collects_a_proof_of_each_promise() -> None:
    paths = tiers.files_by_mark()["proof"]
    folders = {f"{folder}/" for path in paths for folder in PurePosixPath(path).parents[:-1]}
    assert {
        f"tests/{name}/" for name in ("integration", "simulation", "swarm", "workflows")
    } <= folders
    assert all(tiers.must_collect("quick", path) for path in (*paths, *folders))


def test_is_in_puts_a_proof_only_into_the_quick_tier() -> None:
    test_id = "tests/swarm/test_a.py::test_b[3]"
    assert tiers.is_in("quick", test_id, is_slow=True, is_proof=True)
    assert not tiers.is_in("rest", test_id, is_slow=True, is_proof=True)


def test_listed_paths_exist() -> None:
    paths = (*tiers.CHECK_FOLDERS, tiers.EXCLUDED_FOLDER)
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.parametrize("tier", ["quick", "rest", "check"])
def test_is_in_selects_only_files_that_are_collected(tier: str) -> None:
    paths = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    selected = [path for path in paths if tiers.is_in(tier, f"{path}::test_it", is_slow=False)]
    assert 0 < len(selected) < len(paths)
    folders = {f"{it}/" for path in selected for it in PurePosixPath(path).parents[:-1]}
    assert all(tiers.must_collect(tier, path) for path in (*selected, *folders))


@pytest.mark.parametrize(
    ("path", "is_slow", "expected"),
    [
        ("tests/unit/core/test_a.py", False, {"quick", "check"}),
        ("tests/unit/core/test_a.py", True, {"rest"}),
        ("tests/unit/workflows/test_a.py", False, {"rest", "check"}),
        ("tests/unit/adapters/test_a.py", False, {"rest"}),
        ("tests/conformance/http/test_http_openapi.py", False, {"rest"}),
        ("tests/conformance/workflows/test_a.py", False, {"quick", "check"}),
    ],
)
def test_is_in_divides_tests_by_folder_and_speed(path, is_slow, expected) -> None:
    assert expected == {
        tier
        for tier in ("quick", "rest", "check")
        if tiers.is_in(tier, f"{path}::test_it", is_slow=is_slow)
    }


def test_github_workflow_runs_every_step_of_ci() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/test.yml").read_text())
    steps = workflow["jobs"]["linux"]["strategy"]["matrix"]["step"]
    script = (ROOT / ".ci/run").read_text()
    assert steps == re.findall(r"^step_(\w+)\(\)", script, re.MULTILINE)
    assert f"steps=({' '.join(steps)})" in script
