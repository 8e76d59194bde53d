"""The parts of a client's name."""

import pytest

from raftq.wire.worker_names import host_of, is_process, place_of, release_of


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("vm.47.0123abcd+2.4", (True, "vm", "2.4", "process 47 on vm, release 2.4")),
        ("vm.47.0123abcd", (True, "vm", "", "process 47 on vm")),
        ("ada@vm", (False, "vm", "", "ada@vm")),
        ("other", (False, "", "", "other")),
    ],
)
def test_name_gives_host_release_and_place(name, expected):
    assert (is_process(name), host_of(name), release_of(name), place_of(name)) == expected
