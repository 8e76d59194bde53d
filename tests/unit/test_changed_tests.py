"""Which tests ``scripts/check`` runs for a change."""

import io

import pytest

from changed_tests import ALWAYS, ROOT, TESTS_BY_PREFIX, choose, main


@pytest.mark.parametrize(
    ("changed", "tests"),
    [
        ("client/raftq/jobs/serialization/any.py", "tests/unit/jobs/"),
        ("client/raftq/transport/text.py", "tests/unit/transport/"),
        ("client/raftq/platforms.py", "tests/unit/test_platforms.py"),
        ("cluster/raftq_cluster/apis/workflows/any.py", "tests/unit/apis/"),
        ("cluster/raftq_cluster/backends/raft/storage/wal.py", "tests/unit/backends/raft/"),
        ("cluster/raftq_cluster/backends/api.py", "tests/unit/backends/"),
        ("cluster/raftq_cluster/servers/text/parser.py", "tests/unit/servers/text/"),
        ("cluster/raftq_cluster/servers/admission.py", "tests/unit/servers/"),
        ("tests/checkers/any.py", "tests/unit/checkers/"),
        ("tests/unit/backends/raft/conftest.py", "tests/unit/backends/raft/"),
        ("tests/unit/test_tiers.py", "tests/unit/test_tiers.py"),
    ],
)
def test_choose_finds_tests_of_file(changed: str, tests: str) -> None:
    assert set(choose([changed])) == {*ALWAYS, tests}


@pytest.mark.parametrize(
    "changed", ["tests/unit/test_deleted.py", "cluster/raftq_cluster/core/DESIGN.md", "README.md"]
)
def test_choose_always_checks_generated_pages_and_conventions(changed: str) -> None:
    assert choose([changed]) == [
        "tests/unit/test_reference_pages.py",
        "tests/unit/test_repository_conventions.py",
    ]


def test_choose_adds_tests_of_service_for_wire() -> None:
    chosen = choose(["client/raftq/wire/documents.py"])
    assert set(chosen) == {*ALWAYS, "tests/unit/wire/", "tests/unit/apis/", "tests/unit/service/"}


def test_choose_omits_file_within_chosen_folder() -> None:
    changed = ["tests/unit/core/test_events.py", "cluster/raftq_cluster/core/events.py"]
    assert choose(changed) == ["tests/unit/core/", *ALWAYS]


def test_choose_finds_importers_of_support_module() -> None:
    chosen = choose(["tests/support/virtual/raft_cluster.py"])
    assert "tests/unit/backends/raft/test_raft_cluster.py" in chosen
    assert "tests/unit/core/test_events.py" not in chosen


def test_tests_by_prefix_names_existing_paths() -> None:
    paths = [path for row in TESTS_BY_PREFIX for path in row if "{}" not in path]
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_main_names_tests_that_need_more_than_python(monkeypatch, capsys) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("client/raftq/adapters/any.py\n"))
    main()
    printed = capsys.readouterr()
    assert printed.out.split() == [*ALWAYS]
    assert printed.err.endswith("scripts/test --all tests/unit/adapters/\n")
