"""What the demo says of a result: right only if every number is."""

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from demo.__main__ import report, verify
from demo.counting import Partial, count_here
from demo.job import Finished, Progress
from demo.queues import DEAD_LETTERS, FILES
from raftq import Task


@pytest.fixture
def good(tmp_path: Path) -> list[Path]:
    paths = [tmp_path / "a.py", tmp_path / "b.py"]
    for path in paths:
        path.write_text("a = b\n")
    return paths


@pytest.fixture
def poisoned(tmp_path: Path) -> Path:
    return tmp_path / "poisoned.py"


@pytest.fixture
def right(good: list[Path], poisoned: Path) -> Finished:
    failed = Task(
        id="1",
        version=7,
        queue=DEAD_LETTERS,
        at=0,
        err="SyntaxError",
        attempt=3,
        claims=3,
        value_json=raw(poisoned),
    )
    return Finished(
        result=Partial(files=2, merges=1, lost_leases=1, counts=count_here(good)),
        dead_lettered=[failed],
        abandoned=[Task(id="2", version=1, queue=FILES, at=0)],
        took_s=2.0,
    )


def raw(path: Path) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(str(path)))


def test_verify_accepts_correct_result(right: Finished, good: list[Path], poisoned: Path) -> None:
    assert verify(right, good, poisoned)


@pytest.mark.parametrize(
    "wrong",
    [
        {"counts": {"a": 2, "b": 3}},
        {"counts": {"a": 2}},
        {"files": 3},
        {"lost_leases": 0},
    ],
)
def test_verify_rejects_any_off_by_one(
    wrong: dict[str, object], right: Finished, good: list[Path], poisoned: Path
) -> None:
    result = replace(right.result, **wrong)
    assert not verify(replace(right, result=result), good, poisoned)


def test_verify_rejects_a_poisoned_file_that_was_not_dead_lettered(
    right: Finished, good: list[Path], poisoned: Path
) -> None:
    assert not verify(replace(right, dead_lettered=[]), good, poisoned)


def test_verify_rejects_poisoned_file_without_error(
    right: Finished, good: list[Path], poisoned: Path
) -> None:
    silent = [msgspec.structs.replace(task, err="") for task in right.dead_lettered]
    assert not verify(replace(right, dead_lettered=silent), good, poisoned)


def test_lost_leases_includes_poisoned_file(right: Finished) -> None:
    failed = [msgspec.structs.replace(task, claims=5) for task in right.dead_lettered]
    assert replace(right, dead_lettered=failed).lost_leases == 1 + 2


def test_report_counts_files_and_merged_results_as_tasks(
    right: Finished, capsys: pytest.CaptureFixture[str]
) -> None:
    report(right)
    # two files, and the two partial results that the merge took
    assert "4 tasks done in 2.0 s, 2 a second: 2 files counted, 1 merges" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("waiting", "partials", "done"),
    [(0, 1, True), (1, 1, False), (0, 2, False), (0, 0, False)],
)
def test_progress_is_done_with_nothing_waiting_and_one_result(
    waiting: int, partials: int, done: bool
) -> None:
    assert Progress(waiting=waiting, partials=partials, dead_lettered=0).is_done is done
