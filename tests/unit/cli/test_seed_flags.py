"""``raftq work`` starts itself again without the flags that make Python ignore its hash seed."""

import pytest

from raftq.cli.hash_seed import without_seed_flags


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("-E raftq work -E", "raftq work -E"),
        ("-R -u -m raftq -R", "-u -m raftq -R"),
        ("-Im raftq -I", "-sPm raftq -I"),
        ("-Emraftq -E", "-mraftq -E"),
        ("-W error -X dev -E raftq", "-W error -X dev raftq"),
        ("-EWignore::RuntimeWarning -R raftq", "-Wignore::RuntimeWarning raftq"),
        ("--check-hash-based-pycs never -E raftq", "--check-hash-based-pycs never raftq"),
        ("-c -E work", "-c -E work"),
        ("-- -E work", "-- -E work"),
    ],
)
def test_without_seed_flags_changes_only_the_flags_of_python(given, expected):
    assert without_seed_flags(["python", *given.split()]) == ["python", *expected.split()]
